from pathlib import Path

from alembic import op

revision = "0002"
down_revision = "0001"


def upgrade() -> None:
    # op.execute() would treat the script's colons as parameters, and the driver would do so with its percent signs.
    sql = Path(__file__).with_suffix(".sql").read_text("utf-8-sig")
    op.get_bind().exec_driver_sql(sql, execution_options={"no_parameters": True})
