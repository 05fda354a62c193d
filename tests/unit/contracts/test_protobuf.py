"""The internals of protobuf that the generated modules in ``controlplane.pb`` depend on."""

from __future__ import annotations

from typing import Any

from google.protobuf import descriptor
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.internal import builder

from controlplane.pb.etcd import kv_pb2


def test_the_builder_adds_the_classes_and_descriptors_of_a_file_to_a_module() -> None:
    file = DescriptorPool().AddSerializedFile(kv_pb2.DESCRIPTOR.serialized_pb)
    names: dict[str, Any] = {}
    builder.BuildMessageAndEnumDescriptors(file, names)
    builder.BuildTopDescriptorsAndMessages(file, "generated", names)
    assert names["_KEYVALUE"] is names["KeyValue"].DESCRIPTOR
    assert names["KeyValue"](key=b"a").SerializeToString() == b"\n\x01a"


def test_generated_code_can_ask_whether_descriptors_are_native() -> None:
    assert descriptor._USE_C_DESCRIPTORS in (True, False)
