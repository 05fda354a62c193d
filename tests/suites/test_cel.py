"""The conformance tests of cel-spec judge our CEL.

Kubernetes differs from the specification: for example, it refuses a list of mixed types. So where we miss a test,
Kubernetes' own evaluator must give our result.
"""

import json
import math
import re
import subprocess
import sys
from pathlib import Path

import grpc_tools
import pytest
from google.protobuf import descriptor_pb2, message_factory

from controlplane.api.cel.program import STEPS_MAX, CelError, EvaluationError, compile_expression
from controlplane.api.cel.syntax import Uint
from controlplane.api.cel.types import DYN, TypeOf
from controlplane.kube.regex import Steps
from tests.go_programs import built, module_folder

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.needs("go", "golang-go")]

_MODULE = "cel.dev/expr@v0.25.1"
_MESSAGE = "cel.expr.conformance.test.SimpleTestFile"
#: The other files are about protobuf messages, about partial evaluation, or about extensions that Kubernetes lacks.
_FILES = (
    "basic", "bindings_ext", "comparisons", "conversions", "fields", "fp_math", "integer_math", "lists", "logic",
    "macros", "macros2", "optionals", "parse", "plumbing", "string", "string_ext", "timestamps",
)  # fmt: skip
_KNOWN_MISSES = {
    # Our maps are dictionaries, in which true and 1 are one key. Only format() and dyn() let a map have both.
    "string_ext/format/map support (all key types)",
    # Stored rules may use the name dyn.
    "conversions/type/dyn_no_denotation",
}


@pytest.fixture(scope="module")
def cases(tmp_path_factory):
    """Return each test by its name, ``FILE/SECTION/TEST``."""
    module, out = module_folder(_MODULE), tmp_path_factory.mktemp("cel") / "descriptors"
    protos = [*module.glob("proto/cel/expr/conformance/proto?/*.proto"), *module.glob("proto/**/simple.proto")]
    includes = [f"-I{module / 'proto'}", f"-I{Path(grpc_tools.__file__).with_name('_proto')}"]
    protoc = [sys.executable, "-m", "grpc_tools.protoc", *includes, *protos]
    subprocess.run([*protoc, "--include_imports", f"-o{out}"], check=True)
    kind = message_factory.GetMessages(descriptor_pb2.FileDescriptorSet.FromString(out.read_bytes()).file)[_MESSAGE]

    def read(name):  # Python's parser of the text format lacks some escapes
        text = (module / f"tests/simple/testdata/{name}.textproto").read_bytes()
        return kind.FromString(subprocess.check_output([*protoc, f"--encode={_MESSAGE}"], input=text))

    return {
        f"{name}/{part.name}/{test.name}": test for name in _FILES for part in read(name).section for test in part.test
    }


def value_of(message):
    match kind := message.WhichOneof("kind"):
        case "null_value":
            return None
        case "uint64_value":
            return Uint(message.uint64_value)
        case "type_value":
            return TypeOf(message.type_value)
        case "list_value":
            return [value_of(one) for one in message.list_value.values]
        case "map_value":
            return {value_of(one.key): value_of(one.value) for one in message.map_value.entries}
    return getattr(message, kind)


def is_same(one, other):
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(is_same, one, other, strict=False))
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(is_same(one[key], other[key]) for key in one)
    return type(one) is type(other) and (one == other or (type(one) is float and math.isnan(one) and math.isnan(other)))


def outcome_of(test):
    """Return our result, or the error."""
    variables = {name: value_of(bound.value) for name, bound in test.bindings.items()}
    try:
        program = compile_expression(test.expr, dict.fromkeys(variables, DYN), binds=True)
        return program.evaluate(variables, Steps(STEPS_MAX))
    except (CelError, EvaluationError) as error:
        return error


def is_expected(test, found):
    if test.WhichOneof("result_matcher") in ("eval_error", "any_eval_errors"):
        return isinstance(found, Exception)
    return is_same(found, value_of(test.value) if test.HasField("value") else True)


def is_applicable(test):
    """Kubernetes has no protobuf messages, and its variables have no dots in their names."""
    has_messages = re.search(r"TestAllTypes|google\.protobuf\.\w+\{", test.expr)
    variables = test.bindings.items()
    return not (has_messages or any("." in name or one.value.HasField("object_value") for name, one in variables))


def test_each_result_is_that_of_the_specification_or_that_of_kubernetes(cases, tmp_path):
    ours = {name: outcome_of(test) for name, test in cases.items() if is_applicable(test)}
    misses = [name for name, found in ours.items() if not is_expected(cases[name], found)]
    questions = "\n".join(json.dumps(cases[name].expr) for name in misses)
    answers = subprocess.check_output([built("cel", tmp_path)], input=questions, text=True).splitlines()
    wrong = {
        name: (ours[name], theirs)
        for name, theirs in zip(misses, map(json.loads, answers), strict=True)
        # The judge has no variables, so it would refuse a test with some for the wrong reason.
        if cases[name].bindings
        or not (isinstance(ours[name], Exception) if isinstance(theirs, dict) else ours[name] == theirs)
    }
    assert wrong.keys() == _KNOWN_MISSES, wrong
    assert len(ours) - len(misses) > 1_250
