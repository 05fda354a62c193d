"""A flag of kube-apiserver is honoured, ignored or refused."""

from pathlib import Path

import pytest

from controlplane.base.errors import ConfigError
from controlplane.envtest.control_plane import flags_of, nodes_of_environment
from controlplane.envtest.standalone import Preparation
from controlplane.kube.users import UserInfo


def test_repeated_lists_add_up_and_the_last_single_value_wins():
    flags = flags_of(
        ["--disable-admission-plugins=ServiceAccount", "--disable-admission-plugins=Priority,LimitRanger", "",
         "--secure-port=1", "--secure-port", "2", "--bind-address=::1", "--cert-dir=/c"]
    )  # fmt: skip
    assert flags.plugins.disabled == {
        "ServiceAccount",
        "Priority",
        "LimitRanger",
        "NodeRestriction",
        "DefaultPodSecurity",
    }
    assert (flags.address, flags.tls.cert) == ("[::1]:2", Path("/c/apiserver.crt"))


def test_a_server_that_binds_all_addresses_advertises_loopback():
    assert flags_of(["--bind-address=0.0.0.0", "--secure-port=9"]).advertised == "127.0.0.1:9"


def test_the_range_of_services_may_be_named_by_any_of_its_addresses():
    assert flags_of(["--service-cluster-ip-range=10.96.0.1/16"]).service_cidr == "10.96.0.0/16"


@pytest.mark.parametrize("flag", ["--secure-port=9", "--cert_dir=/c", "--bind-address=127.0.0.2", "--etcd-servers=x"])
def test_without_envtest_a_flag_must_not_contradict_the_kubeconfig(tmp_path, flag):
    with pytest.raises(ConfigError, match=flag.partition("=")[0].replace("_", "-")):
        Preparation(tmp_path, now_ms=1_800_000_000_000, port=1).with_flags([flag])


def test_tuning_flags_are_ignored_and_feature_gates_cause_a_warning():
    tuning = [
        "--max-requests-inflight=9",
        "-v=5",
        "--profiling",
        "--advertise-address=127.0.0.1",
        "--watch-cache=false",
    ]
    assert flags_of([*tuning, "--runtime-config=api/all=true,apps/v1,batch/v1beta1=false"]).warnings == ()
    assert flags_of(["--feature-gates=Any=true"]).warnings == ("--feature-gates has no effect",)


@pytest.mark.parametrize(
    ("flag", "message"),
    [
        ("--no-such=1", "--no-such is unknown or not supported"),
        ("--oidc-issuer-url=https://issuer.example", "--oidc-issuer-url is unknown or not supported"),
        ("--authorization-mode=RBAC,Webhook", "want RBAC or AlwaysAllow"),
        ("--runtime-config=batch/v2alpha1=true", "batch/v2alpha1 is not served"),
        ("--runtime-config=apps/v1=false", "apps/v1 cannot be switched off"),
        ("--enable-admission-plugins=ImagePolicyWebhook", "there is no 'ImagePolicyWebhook'"),
        ("--service-cluster-ip-range=10.0.0.0/24,fd00::/108", "want one IPv4 range"),
        ("--service-node-port-range=9-1", "want FIRST-LAST"),
        ("--secure-port=http", "want a number"),
        ("--allow-privileged=maybe", "want true or false"),
        ("--token-auth-file=/no/such/file", "--token-auth-file: .*/no/such/file"),
        ("word", "'word' is not a flag"),
    ],
)
def test_a_flag_that_cannot_be_honoured_is_refused(flag, message):
    with pytest.raises(ConfigError, match=message):
        flags_of([flag])


def test_a_token_file_may_have_quoted_groups_and_windows_line_ends(tmp_path):
    (tmp_path / "t").write_bytes(b'\xef\xbb\xbfone,ann,1,"a,b"\r\n\r\ntwo,bob,2\r\n')
    assert flags_of([f"--token-auth-file={tmp_path / 't'}"]).access.static_tokens == {
        "one": UserInfo("ann", ("a", "b", "system:authenticated"), "1"),
        "two": UserInfo("bob", ("system:authenticated",), "2"),
    }


def test_an_error_in_a_token_file_names_the_line_but_not_the_token(tmp_path):
    (tmp_path / "t").write_text("one,ann,1\nhunter2,bob\n")
    with pytest.raises(ConfigError, match="line 2") as raised:
        flags_of([f"--token-auth-file={tmp_path / 't'}"])
    assert "hunter2" not in str(raised.value)


def test_a_misspelled_mode_is_refused(monkeypatch):
    monkeypatch.setenv("QUARTERDECK_ENVTEST", "clustre")
    with pytest.raises(ConfigError, match=r"want api \(the default\) or cluster"):
        nodes_of_environment()
