"""Writes and reads Pydantic models. Errors name the field and omit its value, because logs must not hold payloads."""

import dataclasses
import sys
from datetime import datetime
from typing import Any

from postbox import _json
from postbox._errors import InvalidEvent


def is_model(cls: object) -> bool:
    pydantic = sys.modules.get("pydantic")
    return pydantic is not None and isinstance(cls, type) and issubclass(cls, pydantic.BaseModel)


def _is_table(cls: Any) -> bool:
    """Whether the class is a SQLModel with `table=True`."""
    return cls.model_config.get("table") is True


def dumps(model: Any) -> str:
    """Reads the result back, because Pydantic silently writes NaN as null, masks secrets and drops subclass fields."""
    cls = type(model)
    if _is_table(cls):
        for name in cls.model_fields:
            getattr(model, name)  # loads an attribute that SQLAlchemy has expired, which Pydantic would omit

    try:
        text: str = model.model_dump_json(by_alias=True, round_trip=True, warnings="error")
    except ValueError as error:
        hint = "hint: check that each field holds a value of its declared type"
        raise InvalidEvent(f"Pydantic cannot write {cls.__name__}: {type(error).__name__}; {hint}") from None
    if "NaN" in text or "Infinity" in text:
        _json.check(text)
    if not _is_same(model, loads(cls, text)):
        raise InvalidEvent(
            f"{cls.__name__} would not be read back as it is; hint: look for NaN, infinity, secrets, excluded fields, "
            "instances of a subclass, and values that JSON lacks in a field of type Any"
        )
    return text


def loads(cls: Any, text: str | bytes) -> Any:
    from pydantic import ValidationError

    try:
        if _is_table(cls):  # its `model_validate_json` neither checks nor converts the values
            return cls.model_validate(_json.loads(text))
        return cls.model_validate_json(text)
    except ValidationError as error:
        problems = (f"{'.'.join(map(str, one['loc'])) or 'the payload'} ({one['type']})" for one in error.errors())
        raise InvalidEvent(f"the payload does not fit {cls.__name__}: {', '.join(problems)}") from None


def _is_same(written: Any, read: Any) -> bool:
    if written == read:
        return True
    if type(written) is not type(read):
        return False
    if isinstance(written, datetime):  # in the hour that a zone repeats, a time equals none in another zone
        return bool(written.isoformat() == read.isoformat())
    if isinstance(written, list | tuple):
        return len(written) == len(read) and all(map(_is_same, written, read, strict=True))
    if isinstance(written, dict):
        return written.keys() == read.keys() and all(_is_same(written[key], read[key]) for key in written)
    if is_model(type(written)):  # private attributes are no part of the payload
        names = [*type(written).model_fields, *(written.model_extra or ())]
    elif dataclasses.is_dataclass(written):
        names = [field.name for field in dataclasses.fields(written)]
    else:
        return False
    return all(_is_same(getattr(written, name), getattr(read, name, None)) for name in names)
