import os

from alembic import context
from sqlalchemy import create_engine

from models import Base


# Autogenerate would otherwise propose to drop postbox's tables, because they have no models.
def include_name(name: str | None, type_: str, parent_names: object) -> bool:
    return not (type_ == "schema" and name == "postbox")


with create_engine(os.environ["DATABASE_URL"]).connect() as connection:
    context.configure(connection, target_metadata=Base.metadata, include_schemas=True, include_name=include_name)
    with context.begin_transaction():
        context.run_migrations()
