"""Apply the rules of a kind to objects that are stored as JSON.

Rules are written for Kubernetes' messages. :func:`stored_as_json` wraps each rule of a declaration, so that the rule
gets messages and its changes reach the JSON.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from google.protobuf.message_factory import GetMessageClass

from controlplane.api.kind import Kind, no_rule
from controlplane.kube.encoding.answers import answer_json
from controlplane.kube.encoding.envelope import message_of
from controlplane.kube.encoding.jsonpb import VALUES_MAX, to_json
from controlplane.kube.encoding.messages import read_message
from controlplane.kube.encoding.presence import keep_form, leave_out_empty
from controlplane.kube.encoding.schema import published
from controlplane.kube.encoding.unstructured import by_schema, fields_of, set_fields
from controlplane.kube.encoding.values import at
from controlplane.kube.field_errors import FieldErrors
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["stored_as_json"]


def stored_as_json(row: Kind) -> Kind:
    """Complete the declaration of a kind whose objects are stored as JSON.

    The rules of a kind with a ``model`` get that message, and they alone judge the object. For other kinds, the
    published schema sets defaults and finds errors first, and the rules get the ``Unstructured`` object.
    """
    schema = partial(published, row.api_version, row.kind)
    complete, check = by_schema(schema)
    by_message = row.model is not None
    rules = _MessageRules(row).declaration() if by_message else row

    def default(obj: Unstructured) -> None:
        if not by_message:
            complete(obj)
        if row.fill is not None:
            values = fields_of(obj)
            row.fill(values)
            set_fields(obj, values)
        rules.default(obj)

    def validate(obj: Unstructured, faults: FieldErrors) -> None:
        check(obj, faults)
        if not faults.causes:
            rules.validate(obj, faults)

    def carry_over(new: Unstructured, old: Unstructured) -> None:
        if old.fields.text == b"{}" and _is_absent_spec(new):
            new.fields.CopyFrom(old.fields)
        rules.carry_over(new, old)

    rules_with_schema = rules if by_message else dataclasses.replace(rules, validate=validate, validate_status=validate)
    return dataclasses.replace(rules_with_schema, schema=schema, default=default, carry_over=carry_over)


def _is_absent_spec(obj: Unstructured) -> bool:
    """Whether an object has only the empty spec that answers show in place of an absent one. A client that sends it
    back has not changed the object."""
    message = message_of(obj.api_version, obj.kind)
    shown = {} if message is None else answer_json(GetMessageClass(message)())
    return "spec" in shown and json.loads(obj.fields.text or b"{}") == {"spec": shown["spec"]}


class _MessageRules:
    """Converts the objects of one kind to its ``model`` for each rule, and back."""

    def __init__(self, row: Kind) -> None:
        assert row.model is not None
        self._row = row
        self._model: type[Any] = row.model

    def declaration(self) -> Kind:
        row = self._row
        return dataclasses.replace(
            row,
            default=self._default,
            carry_over=self._carry_over,
            on_create=self._changing(row.on_create),
            on_update=self._changing(row.on_update, with_defaults=False),
            on_status=self._on_status,
            set_times=self._changing(row.set_times),
            validate=self._judging(row.validate, reports_types=True),
            validate_create=self._judging(row.validate_create),
            validate_update=self._judging(row.validate_update),
            validate_status=self._judging(row.validate_status, reports_types=True),
            validate_status_update=self._judging(row.validate_status_update),
            ask_rules=self._judging(row.ask_rules),
            warnings=self._warning(row.warnings),
            status_warnings=self._warning(row.status_warnings),
        )

    def _messages(self, new: Unstructured, *more: Any, with_defaults: bool = True) -> list[Any] | None:
        """Convert the arguments of a rule: the new object, perhaps the stored one, and other values. None if an object
        does not fit the message, which validation reports."""
        found = []
        for one in (new, *more):
            if isinstance(one, Unstructured):
                message, causes = read_message(one, self._model)
                if causes:
                    return None
                if one is not new and with_defaults:
                    self._row.default(message)  # an older release may have stored it with fewer defaults
                one = message
            found.append(one)
        return found

    def _default(self, obj: Unstructured) -> None:
        made, causes = read_message(obj, self._model)
        if not causes:
            self._row.default(made)
            self._write_keeping_empty_lists(obj, made)

    def _carry_over(self, new: Unstructured, old: Unstructured) -> None:
        """Keep the stored form of everything that has not changed; see ``presence``."""
        if new.fields.text == old.fields.text and self._row.carry_over is no_rule:
            return
        (wanted, causes), (stored, known) = read_message(new, self._model), read_message(old, self._model)
        if not causes and not known:
            self._row.carry_over(wanted, stored)
            keep_form(wanted, stored)
            self._write_keeping_empty_lists(new, wanted)

    def _write_keeping_empty_lists(self, obj: Unstructured, made: Any) -> None:
        """A message cannot tell an empty list from an absent one. The kind's ``empty_lists`` get no default."""
        empty = [path for path in self._row.empty_lists if at(fields_of(obj), *path) == []]
        _write_fields(obj, made)
        for *parent, name in empty:
            values = fields_of(obj)
            at(values, *parent)[name] = []
            set_fields(obj, values)

    def _on_status(self, new: Unstructured, old: Unstructured) -> None:
        if found := self._messages(new, old):
            self._row.on_status(*found)
            new.metadata.CopyFrom(found[0].metadata)
            _write_status(new, found[0])

    def _changing(self, rule: Callable[..., Any], *, with_defaults: bool = True) -> Callable[..., None]:
        def change(obj: Unstructured, *more: Any) -> None:
            if found := self._messages(obj, *more, with_defaults=with_defaults):
                made, before = found[0], read_message(obj, self._model)[0]
                rule(*found)
                if hasattr(made, "status") and made.status != before.status:
                    _write_status(obj, made)
                if made != before:
                    _write_fields(obj, made)

        return rule if rule is no_rule else change

    def _judging(self, rule: Callable[..., None], *, reports_types: bool = False) -> Callable[..., None]:
        def judge(obj: Unstructured, *more: Any) -> None:
            if found := self._messages(obj, *more):
                rule(*found)
            elif reports_types:
                more[-1].causes += read_message(obj, self._model)[1]

        return rule if rule is no_rule and not reports_types else judge

    def _warning(self, rule: Callable[..., Any]) -> Callable[..., Any]:
        def warnings(new: Unstructured, old: Unstructured | None) -> Iterator[str]:
            if found := self._messages(new, old):
                yield from rule(*found)

        return rule if rule is no_rule else warnings


def _write_fields(obj: Unstructured, made: Any) -> None:
    """Copy the metadata and the fields of a message into the object, but not the status. This empties ``made``."""
    obj.metadata.CopyFrom(made.metadata)
    made.ClearField("metadata")
    status = obj.status.text if obj.HasField("status") else None
    if hasattr(made, "status"):
        made.ClearField("status")
    set_fields(obj, to_json(made))
    if status is not None:
        obj.status.text = status


def _write_status(obj: Unstructured, made: Any) -> None:
    leave_out_empty(made.status, VALUES_MAX)
    holder = Unstructured()
    set_fields(holder, {"status": to_json(made.status)})
    obj.status.CopyFrom(holder.status)
