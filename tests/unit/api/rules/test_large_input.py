"""The work and the memory for a request stay proportional to its size."""

import time

import pytest

from controlplane.api.rules.core.pod_defaults import prepare_new_pod
from controlplane.api.rules.core.pod_warnings import pod_warnings
from controlplane.kube.encoding.documents import DocumentError, load_yaml_documents
from controlplane.kube.encoding.jsonpb import MessageReader
from controlplane.kube.names import check_label_value
from controlplane.pb.k8s.core_v1_pb2 import Event, Pod

#: Processor time of this thread. Linear work takes a few milliseconds, and quadratic work about 20 s.
LIMIT_S = 3


def test_malformed_json_with_many_blank_lines_is_refused_quickly():
    began_s = time.thread_time()
    with pytest.raises(DocumentError, match="not valid JSON"):
        load_yaml_documents('{"a": ' + "\n" * 100_000 + "]")
    assert time.thread_time() - began_s < LIMIT_S


def test_a_time_with_many_fractions_is_refused_quickly():
    began_s, reader = time.thread_time(), MessageReader(like_go=True)
    reader.read({"eventTime": ".000000Z" * 25_000 + "\n"}, Event())
    assert [fault.field for fault in reader.faults] == ["eventTime"]
    assert time.thread_time() - began_s < LIMIT_S


def test_a_long_label_value_is_not_copied_for_each_of_the_match_label_keys():
    pod = Pod(metadata={"labels": {"a": "x" * 10_000}})
    constraint = pod.spec.topologySpreadConstraints.add(labelSelector={}, matchLabelKeys=["a"] * 1_000)
    prepare_new_pod(pod)
    assert pod.ByteSize() < 200_000
    assert check_label_value(constraint.labelSelector.matchExpressions[0].values[0]) is not None


def test_a_long_name_of_a_secret_is_not_repeated_in_each_warning():
    pod = Pod(metadata={"name": "web"})
    secret = {"secretName": "x" * 10_000, "items": [{"key": "a", "path": "a"}] * 3}
    pod.spec.volumes.add(name="files", volumeSource={"secret": secret})
    assert [len(text) < 500 for text in pod_warnings(pod, None)] == [True, True]
