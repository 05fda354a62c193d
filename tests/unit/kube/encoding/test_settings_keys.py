"""Unknown keys and the types of values in settings files, and the files of a replica that use them."""

from __future__ import annotations

import base64

import pytest

from controlplane.api.stored.encryption_at_rest import Encryption
from controlplane.base.errors import ConfigError
from controlplane.cloud.local import LocalProvider
from controlplane.kube.encoding.config_file import read_settings
from controlplane.kube.users import Attributes, UserInfo
from controlplane.rest.audit_policy import AuditPolicy, Level

AUDIT = "apiVersion: audit.k8s.io/v1\nkind: Policy\nmetadata: {name: ours}\nrules:\n"
ENCRYPTION = "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources:\n"
KEY = base64.b64encode(b"hush" * 8).decode()


@pytest.fixture
def file(tmp_path):
    def write(text):
        (tmp_path / "settings.yaml").write_text(text)
        return tmp_path / "settings.yaml"

    return write


def test_the_method_decides_the_type_of_a_value(file):
    top = read_settings(file("a: 0123\nb: 1.10\nc: True\nd: '80'\ne: no\nf: demo\ng: [1.0, no]\nempty:\n"))
    assert [top.text(key) for key in "abc"] == ["0123", "1.10", "True"]
    assert (top.integer("d"), top.number("b"), top.flag("c"), top.flag("e", True)) == (80, 1.1, True, False)
    assert [top.texts(key) for key in ("f", "g", "empty")] == [["demo"], ["1.0", "no"], []]


@pytest.mark.parametrize(
    ("value", "method", "cause"),
    [
        ("get, list", "texts", "must be a list"),
        ("3", "texts", "must be a list"),
        ("1.5", "integer", "must be a whole number"),
        ("1,5", "number", "must be a number"),
        ("maybe", "flag", "must be true or false"),
        ("\u201chush\u201d", "text", "typographic quotation marks"),
    ],
)
def test_an_ambiguous_value_is_refused_with_its_line(file, value, method, cause):
    with pytest.raises(ConfigError, match=f"line 3: outer.a: Invalid value: .*{cause}"):
        getattr(read_settings(file(f"# title\nouter:\n  a: {value}\n")).section("outer"), method)("a")


@pytest.mark.parametrize("key", ["ca-file", "caFile", "CA_FILE", "ca_fiel", "ca_files"])
def test_a_misspelled_key_gets_the_nearest_name_even_in_a_file_with_secrets(file, key):
    with pytest.raises(ConfigError, match=f"line 2: unknown key '{key}'; did you mean 'ca_file'"):
        read_settings(file(f"key_file: a\n{key}: b\n"), has_secrets=True).only("ca_file", "key_file")


def test_json_with_comments_and_tabs_has_errors_too(file):
    with pytest.raises(ConfigError, match="unknown key 'b'; want a"):
        read_settings(file('// ours: yes\n{\n\t"b": "\\ud83d\\ude00"\n}')).only("a")


@pytest.mark.parametrize(
    ("rule", "near"),
    [
        ("{level: None, user: [robot]}", "users"),
        ("{level: RequestResponse, resources: [{group: '', resource: [pods]}]}", "resources"),
    ],
)
def test_an_audit_rule_with_a_misspelled_selector_hides_no_request_and_records_no_secret(file, caplog, rule, near):
    policy = AuditPolicy.read(file(f"{AUDIT}- {rule}\n"))
    asked = Attributes(verb="get", resource="secrets", namespace="default")
    assert policy.rule_for(UserInfo("alice"), asked).level is Level.Metadata
    assert "line 5: rules[0]" in caplog.text
    assert f"did you mean '{near}'?" in caplog.text


def test_another_unknown_key_of_an_audit_rule_is_only_logged(file, caplog):
    policy = AuditPolicy.read(file(f"{AUDIT}- {{level: None, comment: too noisy, omitStage: [Panic]}}\n"))
    assert policy.rule_for(UserInfo("alice"), Attributes(verb="get", resource="pods")).level is Level.None_
    assert "unknown key 'comment'" in caplog.text


def test_an_unknown_key_of_the_encryption_file_is_logged_and_stops_no_replica(file, caplog):
    providers = f"  providers:\n  - aesgcm:\n      key: x\n      keys:\n      - name: a\n        secret: {KEY}"
    encryption = Encryption.read(file(f"{ENCRYPTION}- resources: [secrets]\n  {KEY}: misplaced\n{providers}"))
    assert encryption.seal(b"/registry/secrets/default/a", b"x").startswith(b"k8s:enc:aesgcm")
    assert "unknown key 'key'; did you mean 'keys'?" in caplog.text
    assert "line 5: resources[0]: unknown key;" in caplog.text
    assert KEY not in caplog.text


def test_a_refusal_names_the_misspelled_key_that_causes_it(file):
    with pytest.raises(ConfigError, match="unknown key 'aes-gcm'; did you mean 'aesgcm'"):
        Encryption.read(file(f"{ENCRYPTION}- resources: [secrets]\n  providers: [aes-gcm: {{}}]\n"))


@pytest.mark.parametrize(
    ("nodes", "cause"),
    [
        ("{min: 5, max: 1}", r"line 1: nodes: min \(5\) must not be greater than max \(1\)"),
        ("{min: -1, max: 1}", "must not be negative"),
        ("{min: 1}", "max is missing"),
        ("{min: 1, maxi: 2}", "did you mean 'max'"),
    ],
)
def test_impossible_sizes_of_a_node_group_are_refused(file, nodes, cause):
    with pytest.raises(ConfigError, match=cause):
        LocalProvider(file(f"nodes: {nodes}\n"))
