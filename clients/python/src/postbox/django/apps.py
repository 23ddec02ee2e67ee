"""Lets `postbox.django` in `INSTALLED_APPS` provide the management command."""

from django.apps import AppConfig


class PostboxConfig(AppConfig):
    name = "postbox.django"
    label = "postbox"
