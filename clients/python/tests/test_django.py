"""The decorator with Django's kinds of responses and transactions."""

import django
import pytest
from django.db import connection, transaction
from django.http import HttpResponse, StreamingHttpResponse
from django.template import Engine
from django.template.response import SimpleTemplateResponse
from django.test import Client
from django.urls import path

from conftest import counts
from postbox import Event, Outbox
from postbox.django import idempotent


class Greeting(SimpleTemplateResponse):
    @property
    def rendered_content(self):
        return Engine().from_string("paid").render(django.template.Context())


@idempotent("order.pay")
def pay(request, how):
    Outbox().publish(connection, Event("order", 1, "order.paid"))
    if how == "undone":
        transaction.set_rollback(True)
    responses = {"stream": StreamingHttpResponse(iter([b"pa", b"id"])), "template": Greeting(None)}
    return responses.get(how, HttpResponse())


urlpatterns = [path("pay/<how>", pay)]


pytestmark = pytest.mark.usefixtures("django_site")


def post(how, body=b""):
    return Client().post(f"/pay/{how}", body, "text/plain", headers={"Idempotency-Key": "1"})


@pytest.mark.parametrize("how", ["stream", "template"])
def test_lazy_responses_are_stored(how, db):
    first, retry = post(how), post(how)
    assert (b"".join(first), retry.content, retry["Idempotency-Replayed"]) == (b"paid", b"paid", "true")
    assert counts(db) == (0, 1)


def test_a_view_that_rolls_back_reports_no_success(db):
    assert (post("undone").status_code, counts(db)) == (500, (0, 0))


def test_a_large_request_is_refused(db):
    assert post("plain", b"x" * (3 << 20)).status_code == 413


def test_an_async_view_is_refused():
    async def view(request):
        return HttpResponse()

    with pytest.raises(TypeError):
        idempotent("order.pay")(view)
