from typing import Any

from django.db import models
from django.db.models.expressions import Col


class JsonbCol(Col):
    def as_sql(self, compiler: Any, connection: Any) -> tuple[str, Any]:
        sql, params = super().as_sql(compiler, connection)
        return f"{sql}::jsonb", params


class PayloadField(models.JSONField):
    """Reads and filters a json column. Django's JSONField supports only jsonb."""

    def get_col(self, alias: str, output_field: Any = None) -> Col:
        return JsonbCol(alias, self, output_field)


class OutboxEvent(models.Model):
    aggregate_type = models.TextField()
    aggregate_id = models.TextField()
    event_type = models.TextField()
    payload = PayloadField(null=True)
    headers = models.JSONField(default=dict)

    class Meta:
        managed = False
        db_table = '"postbox"."outbox"'
