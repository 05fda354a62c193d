"""The class :class:`Kind`: the declaration of one kind of the API. ``controlplane.api.groups`` has the declarations of
all built-in kinds, and explains how to add one. This module does no I/O.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from operator import attrgetter
from typing import Any, Final

from controlplane.api.columns import AGE, NAME, Column
from controlplane.base.errors import Code
from controlplane.kube.encoding.originals import message_from, without_metadata
from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.errors import ErrorSubject, InvalidError
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_name_subdomain, check_path_segment
from controlplane.kube.validation import (
    forgive_stored,
    validate_finalizer_domains,
    validate_meta,
    validate_name,
    validate_name_prefix,
    validate_new_finalizers,
)
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = [
    "EVERYTHING",
    "PROXY_VERBS",
    "UNCONVERTED",
    "Conversion",
    "Kind",
    "ScalePaths",
    "Subresource",
    "invalid",
    "no_rule",
    "text_fields",
]

#: Metadata fields that a write of the status may change too.
_STATUS_METADATA: Final = ("labels", "annotations", "finalizers", "ownerReferences")
#: The version name of unconverted kinds; see ``Kind.is_unconverted``. Validation refuses this name in definitions.
UNCONVERTED: Final = "_stored"
#: A value of ``Kind.desired`` that selects all fields except the metadata and a status subresource.
EVERYTHING: Final = "*"
#: The verbs of the subresource ``proxy``.
PROXY_VERBS: Final = ("create", "delete", "get", "patch", "update")
#: In an update of these resources and of custom ones, Kubernetes accepts any path segment as ``generateName``. For all
#: others it applies the kind's rule for names again.
_ANY_PREFIX_IN_UPDATES: Final = frozenset(
    {
        "certificatesigningrequests", "cronjobs", "csidrivers", "customresourcedefinitions", "daemonsets",
        "deployments", "deviceclasses", "events", "horizontalpodautoscalers", "leases", "poddisruptionbudgets",
        "podtemplates", "priorityclasses", "replicasets", "resourcequotas", "resourceslices", "servicecidrs",
        "services", "statefulsets",
    }
)  # fmt: skip


#: Takes warnings for the client of a request.
Warn = Callable[[Iterable[str]], None]


def no_rule(*_: Any) -> Any:
    """The default rule of a kind: change nothing, and find no error and no warning."""
    return ()


def text_fields(*paths: str) -> dict[str, Callable[[Any], str]]:
    """The entries of ``Kind.selectable`` for string fields of a message."""
    return {path: attrgetter(path) for path in paths}


@dataclass(frozen=True, slots=True)
class ScalePaths:
    """Where an object has the fields of its Scale, as paths from the object's top: ``("spec", "replicas")``. An empty
    selector path means that the kind has no selector."""

    replicas: tuple[str, ...] = ("spec", "replicas")
    status_replicas: tuple[str, ...] = ("status", "replicas")
    selector: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Subresource:
    """A subresource in discovery, besides ``status`` and ``scale``. ``rest`` serves it.

    Attributes:
        api_version, kind: those of the objects that it exchanges; empty: those of the resource.
    """

    name: str
    verbs: tuple[str, ...]
    api_version: str = ""
    kind: str = ""


@dataclass(frozen=True, slots=True)
class Conversion:
    """The conversion webhook of a CustomResourceDefinition.

    Attributes:
        name: the name of the definition.
        url, ca: the webhook's URL and its ``caBundle``.
        review_version: the version of the ConversionReview.
        versions: a kind for each apiVersion of the definition, served or not, and for :data:`UNCONVERTED`. Each of them
            stores objects in its own version.
    """

    name: str
    url: str
    ca: str
    review_version: str
    timeout_s: float = 30
    versions: dict[str, Kind] = dataclasses.field(default_factory=dict, compare=False, repr=False)

    @property
    def address(self) -> str:
        """The URL of a call, which tells the webhook its timeout."""
        return f"{self.url}?timeout={self.timeout_s:g}s"

    @property
    def has_side_effects(self) -> bool:
        """A conversion changes nothing, so it may be repeated."""
        return False


@dataclass(frozen=True)  # without slots, which cached properties cannot use
class Kind:
    """The names and the behaviour of one kind.

    Attributes:
        api_version, kind, resource, short_names: ``apps/v1``, ``Deployment``, ``deployments``, ``("deploy",)``.
        namespaced: whether its objects live in a namespace.
        message: the protobuf class of its objects inside the API server.
        field: the member of ``Object`` that holds an object on gRPC.
        check_name: returns what is wrong with the name of an object, or None.
        any_finalizers: whether finalizers of other programs may lack a domain.
        default: fills in an object's default values, in place.
        carry_over: copies into an update the values that the server once filled in and that the client leaves out. It
            runs before ``default``.
        on_create, on_update, on_status: set and drop fields after ``default``, in place, as the strategy of the kind
            does in Kubernetes. The last two get the stored object too. ``on_create`` sets the first status, and
            may return warnings. ``on_update`` gets the stored object without the defaults of newer releases.
        validate: adds the errors of an object, whether it is new or changed. An update may keep the stored errors.
        validate_create, validate_update: add the errors that only a new object can have, and those of a change from
            the stored object.
        validate_status, validate_status_update: add the errors of a status, and those of its change.
        ask_rules: adds the errors of rules that apply to every write, of the status too. It gets the new object and
            the stored one, or None.
        warnings, status_warnings: yield the warnings about a valid write. They get the new object and the stored one,
            or None. A generator costs nothing if the client does not read warnings.
        set_times: fills in the timestamps that the client omitted in an update. It gets the new object, the stored
            object, and the current time in seconds.
        validate_times: adds the errors of an update that depend on the time. It gets the same arguments first.
        creates_on_update: whether an update of a missing object creates it.
        returns_deleted: whether the answer to a deletion is the object, not a Status.
        status_on_create: whether the status that a client sends with a new object is kept, as nodes need when they
            register.
        versioned_updates: whether an update must contain the resource version that it replaces.
        selectable: the fields for field selectors: path → function that returns the value as text. ``metadata.name``
            and ``metadata.namespace`` are always selectable.
        singular: the singular of the resource name; empty: the kind in lower case.
        categories: names that stand for several kinds, such as ``all``.
        prefix: where its objects are stored below ``/registry/``; empty: under the resource name.
        old_prefix: where earlier releases stored them, if that was another place; see ``stored.places``.
        desired: the fields whose changes ``metadata.generation`` counts, such as ``spec`` or ``metadata.labels``.
            Empty: the objects have no generation.
        template: where its objects have a pod template, as a path of fields; empty: they have none.
        scale: where the object has its replicas and its selector; None: the kind cannot be scaled.
        status_metadata: the metadata fields that a write of the status may change too.
        subresources: subresources besides ``status`` and ``scale``.
        orphans_by_default: whether the objects that it owns stay when a request to delete it names no policy.
        readers, writers: the default ClusterRole that may read and that may write its objects: view, edit or admin.
            Empty: only cluster administrators.
        columns: the columns of its table. The name comes before them, unless they contain ``NAME``.

    These apply only to kinds without a member of their own in ``Object``; see :attr:`is_json`:
        stored_version: the apiVersion in which objects are stored. Set for custom kinds, and for additional versions of
            a built-in kind.
        to_stored, from_stored: convert objects to and from the stored version, if more than the apiVersion differs.
            ``from_stored`` also fills in defaults that were added after the object was stored.
        conversion: the webhook that converts the objects of a custom kind; see ``stored.conversion``.
        deprecation: the warning for clients that use this version; empty if it is not deprecated.
        is_terminating: whether the definition of a custom kind is being deleted. New objects are refused then.
        stored_kind: the typed kind in which objects are stored, such as the core Event for the Event of
            ``events.k8s.io``. ``to_stored`` and ``from_stored`` then convert to and from its message.
        with_status: whether status is a subresource. None: it is one if the message of a typed kind has a status.
        acted_on: whether objects of this kind have any effect here.
        validate_applied: adds the errors of the plain values that a server-side apply has merged, with their nulls.
        schema: returns the schema of its fields; None: any fields are accepted.
        empty_lists: the paths of lists that stay in a request although they are empty, for a kind stored as JSON.
        fill: fills in defaults in an object, in place; for an ``Unstructured`` one, in its plain values. Answers get
            these defaults too, because earlier releases stored objects without them.
    """

    api_version: str
    kind: str
    resource: str
    short_names: tuple[str, ...] = ()
    namespaced: bool = True
    message: type[Any] = api_pb2.Unstructured
    field: str = "unstructured"
    default: Callable[[Any], object] = no_rule
    carry_over: Callable[[Any, Any], None] = no_rule
    validate: Callable[[Any, FieldErrors], None] = no_rule
    validate_update: Callable[[Any, Any, FieldErrors], None] = no_rule
    validate_status: Callable[[Any, FieldErrors], None] = no_rule
    on_create: Callable[[Any], Iterable[str] | None] = no_rule
    set_times: Callable[[Any, Any, int], None] = no_rule
    check_name: Callable[[str], str | None] = check_name_subdomain
    any_finalizers: bool = False
    on_update: Callable[[Any, Any], None] = no_rule
    on_status: Callable[[Any, Any], None] = no_rule
    validate_create: Callable[[Any, FieldErrors], None] = no_rule
    validate_status_update: Callable[[Any, Any, FieldErrors], None] = no_rule
    warnings: Callable[[Any, Any], Iterable[str]] = no_rule
    status_warnings: Callable[[Any, Any], Iterable[str]] = no_rule
    creates_on_update: bool = False
    returns_deleted: bool = False
    status_on_create: bool = False
    versioned_updates: bool = False
    selectable: Mapping[str, Callable[[Any], str]] = dataclasses.field(default_factory=dict)
    singular: str = ""
    categories: tuple[str, ...] = ()
    prefix: str = ""
    old_prefix: str = ""
    desired: tuple[str, ...] = ()
    template: tuple[str, ...] = ()
    status_metadata: tuple[str, ...] = _STATUS_METADATA
    subresources: tuple[Subresource, ...] = ()
    orphans_by_default: bool = False
    readers: str = ""
    writers: str = ""
    columns: tuple[Column, ...] = (AGE,)
    stored_version: str = ""
    to_stored: Callable[[Any], Any] | None = None
    from_stored: Callable[[Any], Any] | None = None
    conversion: Conversion | None = None
    deprecation: str = ""
    is_terminating: bool = False
    stored_kind: Kind | None = None
    with_status: bool | None = None
    scale: ScalePaths | None = None
    acted_on: bool = True
    validate_applied: Callable[[Mapping[str, Any], FieldErrors], None] | None = None
    schema: Callable[[], Any] | None = None
    ask_rules: Callable[[Any, Any, FieldErrors], None] = no_rule
    empty_lists: tuple[tuple[str, ...], ...] = ()
    fill: Callable[[Any], None] | None = None
    validate_times: Callable[[Any, Any, int, FieldErrors], None] | None = None

    @cached_property
    def group(self) -> str:
        """The API group; empty for the core group."""
        return self.api_version.rpartition("/")[0]

    @cached_property
    def version(self) -> str:
        """The apiVersion without the group: ``v1``."""
        return self.api_version.rpartition("/")[2]

    @cached_property
    def qualified(self) -> str:
        """The resource with its group, as Kubernetes' messages name it: ``deployments.apps``. It is unique, unlike the
        kind's other names: Knative has a Service too."""
        return f"{self.resource}.{self.group}" if self.group else self.resource

    @cached_property
    def is_typed(self) -> bool:
        """Whether the objects are Kubernetes' message inside the API server."""
        return self.message is not api_pb2.Unstructured

    @cached_property
    def is_json(self) -> bool:
        """Whether the objects are ``Unstructured`` on gRPC. They are stored as JSON, unless there is a
        ``stored_kind``."""
        return self.field == "unstructured"

    @cached_property
    def request_name(self) -> str:
        """The value of ``resource`` in requests of our own API: ``pods``. Custom kinds of several groups may have the
        same resource name, so theirs contains version and group: ``crontabs.v1.stable.example.com``."""
        return f"{self.resource}.{self.version}.{self.group}" if self.is_custom else self.resource

    @cached_property
    def has_status(self) -> bool:
        """Whether status is a subresource."""
        return self.is_typed and hasattr(self.message(), "status") if self.with_status is None else self.with_status

    @cached_property
    def has_generation(self) -> bool:
        """Whether objects have a ``metadata.generation``, which counts the changes of the desired state."""
        return bool(self.desired)

    @cached_property
    def is_custom(self) -> bool:
        """Whether the kind comes from a CustomResourceDefinition, or its objects are stored in another version."""
        return bool(self.stored_version)

    @property
    def has_go_type(self) -> bool:
        """Whether Kubernetes has a Go type for the kind, even if Quarterdeck serves it like a custom kind."""
        return not self.is_custom or self.to_stored is not None

    @property
    def is_unconverted(self) -> bool:
        """Whether this kind returns the fields of each object as they are stored, whatever their version is.

        Controllers that handle all kinds use it instead of a kind with a conversion webhook. They need only metadata,
        and must keep working while the webhook is down. Discovery and the HTTP API do not offer it, and only the
        control plane may write through it.
        """
        return self.conversion is not None and self.version == UNCONVERTED

    @property
    def unconverted(self) -> Kind:
        """The kind that reads the same objects without a conversion webhook. Most kinds return themselves."""
        return self if self.conversion is None else self.conversion.versions[f"{self.group}/{UNCONVERTED}"]

    def in_version(self, api_version: str) -> Kind:
        """For a kind with a conversion webhook, the kind that reads and stores objects in ``api_version``. It has no
        schema if the definition does not have that version."""
        assert self.conversion is not None
        known = self.conversion.versions.get(api_version)
        return known or dataclasses.replace(self.unconverted, api_version=api_version, stored_version=api_version)

    def new_object(self, namespace: str = "", name: str = "") -> Any:
        """An object that has at most a name and a namespace."""
        obj = self.message() if self.is_typed else self.message(api_version=self.api_version, kind=self.kind)
        if namespace:
            obj.metadata.namespace = namespace
        if name:
            obj.metadata.name = name
        return obj

    def to_wire(self, obj: Any) -> Any:
        """Convert an object to the form that it has on gRPC. If the forms are the same, return the object itself."""
        if not (self.is_json and self.is_typed):
            return obj
        made = api_pb2.Unstructured(api_version=self.api_version, kind=self.kind, metadata=obj.metadata)
        set_fields(made, fields_of(obj))
        return made

    def from_wire(self, obj: Any) -> Any:
        """The reverse of :meth:`to_wire`."""
        if type(obj) is self.message:
            return obj
        made = message_from(self.message, fields_of(obj))
        made.metadata.CopyFrom(obj.metadata)
        return made

    def wrap(self, obj: Any) -> api_pb2.Object:
        """An ``Object`` with a copy of the object."""
        wrapped = api_pb2.Object()
        getattr(wrapped, self.field).CopyFrom(self.to_wire(obj))
        return wrapped

    @cached_property
    def table_columns(self) -> tuple[Column, ...]:
        """All columns of the kind's Table. The name comes first, unless ``columns`` lists ``NAME`` itself."""
        if any(column.read is NAME.read for column in self.columns):
            return self.columns
        if not self.is_json:
            return NAME, *self.columns
        mark = f"{self.kind.lower()}.kubernetes.io/is-default-class"  # of IngressClasses and StorageClasses

        def name(obj: Any) -> str:
            meta = obj.metadata
            return f"{meta.name} (default)" if meta.annotations.get(mark) == "true" else str(meta.name)

        return Column("Name", name), *self.columns

    @cached_property
    def field_number(self) -> int:
        """The number of the ``Object`` member that holds this kind."""
        return api_pb2.Object.DESCRIPTOR.fields_by_name[self.field].number

    def check(self, obj: Any, warn: Warn = no_rule, *, by_control_plane: bool = False) -> None:
        """Raise InvalidError if a new object breaks a rule. ``warn`` gets the warnings."""
        faults = FieldErrors()
        validate_name(obj.metadata, self.check_name, faults)
        faults.at_least("metadata.generation", obj.metadata.generation, 0)
        self.validate_metadata(obj, faults)
        own = FieldErrors(by_control_plane=by_control_plane)
        self.validate(obj, own)
        self.validate_create(obj, own)
        if self.status_on_create:
            self.validate_status(obj, own)
        self.ask_rules(obj, None, own)
        self._report(obj, FieldErrors(faults.causes + own.causes, own.warnings), warn)
        warn(self.warnings(obj, None))

    def check_update(self, new: Any, old: Any, warn: Warn = no_rule, *, by_control_plane: bool = False) -> None:
        """Raise InvalidError if the new object, or the change, breaks a rule. ``warn`` gets the warnings."""
        faults, own = self._metadata_errors(new, old), FieldErrors(by_control_plane=by_control_plane)
        # Many updates change only finalizers or owners. The rest was validated when it was written.
        if self._content(new) != self._content(old):
            self.validate(new, own)
            forgive_stored(own, lambda before: self.validate(old, before))
            self.validate_update(new, old, own)
        self.ask_rules(new, old, own)
        self._report(new, FieldErrors(faults.causes + own.causes, own.warnings), warn)
        warn(self.warnings(new, old))

    def check_status(self, new: Any, old: Any, warn: Warn = no_rule) -> None:
        """Raise InvalidError if a write of the status adds an error to the object. ``warn`` gets the warnings."""
        faults = FieldErrors()
        self.validate_status(new, faults)
        forgive_stored(faults, lambda before: self.validate_status(old, before))
        self.validate_status_update(new, old, faults)
        self.ask_rules(new, old, faults)
        if new.metadata != old.metadata:
            faults.causes[:0] = self._metadata_errors(new, old).causes
        self._report(new, faults, warn)
        warn(self.status_warnings(new, old))

    def validate_metadata(self, obj: Any, faults: FieldErrors) -> None:
        """Add the errors of an object's labels, annotations, owners and finalizers."""
        validate_meta(obj.metadata, faults)
        if not self.any_finalizers:
            validate_finalizer_domains(obj.metadata.finalizers, "metadata.finalizers", faults)

    def _metadata_errors(self, new: Any, old: Any) -> FieldErrors:
        faults = FieldErrors()
        self.validate_metadata(new, faults)
        forgive_stored(faults, lambda before: self.validate_metadata(old, before))
        validate_new_finalizers(new.metadata, old.metadata, faults)
        if new.metadata.generateName != old.metadata.generateName:
            is_free = self.is_custom or self.resource in _ANY_PREFIX_IN_UPDATES
            validate_name_prefix(new.metadata, check_path_segment if is_free else self.check_name, faults)
        return faults

    def _content(self, obj: Any) -> Any:
        """The parts of an object that ``validate`` and ``validate_update`` judge."""
        if not self.is_json and not hasattr(obj, "spec"):
            return obj
        meta = obj.metadata
        return without_metadata(obj) if self.is_json else obj.spec, meta.labels, meta.annotations, meta.generateName

    def _report(self, obj: Any, faults: FieldErrors, warn: Warn) -> None:
        warn(faults.warnings)
        if faults.causes:
            raise invalid(self, obj.metadata.name, faults)


def invalid(kind: Kind, name: str, faults: FieldErrors) -> InvalidError:
    """The error that Kubernetes returns: ``Deployment.apps "web" is invalid: spec.replicas: Invalid value: ...``."""
    said = [f"{cause.field}: {cause.message}" for cause in faults.causes]
    text = said[0] if len(said) == 1 else f"[{', '.join(said)}]"
    kind = kind.stored_kind or kind  # Kubernetes names the kind whose rules were broken
    title = f"{kind.kind}.{kind.group}" if kind.group else kind.kind
    return InvalidError(
        Code.INVALID_ARGUMENT,
        f'{title} "{name}" is invalid: {text}',
        reason="Invalid",
        causes=faults.causes,
        subject=ErrorSubject(kind.kind, name, kind.group),
    )
