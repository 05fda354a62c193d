"""``qd get``, ``describe`` and ``delete`` find kinds by discovery, and take their columns from the server."""

from __future__ import annotations

import json

import pytest
import yaml

from controlplane.api.extensions.custom_resources import kinds_of
from controlplane.qd.cli.objects import ObjectPrinter, ObjectQuery
from controlplane.qd.cli_common.kinds import discover

SHIPS = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: ships.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: ships, kind: Ship, shortNames: [shp, pods], categories: [fleet]}
  versions:
  - name: v1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
    additionalPrinterColumns:
    - {name: Masts, type: integer, jsonPath: .spec.masts}
    - {name: Afloat, type: boolean, jsonPath: .spec.afloat, priority: 1}
  - name: v1beta1
    served: true
    storage: false
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
"""
SHIP = "{apiVersion: example.com/v1, kind: Ship, metadata: {name: ahoy}, spec: {masts: 3, afloat: true}}"


@pytest.mark.slow
def test_a_custom_kind_has_its_names_columns_and_versions(rig):
    made = rig.do(rig.client().apply(yaml.safe_load(SHIPS)))
    rig.api.served_kinds.set_custom(kinds_of(made.object.unstructured))
    rig.ok("apply", "-f", "-", stdin=SHIP)
    for word in ("ships", "Ship", "shp", "ships.example.com", "fleet"):
        assert rig.rows("get", word) == [["NAME", "MASTS"], ["ahoy", "3"]]
    assert rig.rows("get", "ship/ahoy", "-o", "wide")[1] == ["ahoy", "3", "true"]
    assert rig.ok("get", "pods", "-o", "name") == "", "a short name does not hide a plural"
    older = json.loads(rig.ok("get", "ships.v1beta1.example.com", "-o", "json"))["items"][0]
    assert older["apiVersion"] == "example.com/v1beta1"
    assert ["ships", "shp,pods", "example.com/v1", "true", "Ship"] in rig.rows("api-resources")
    assert "  Masts:" in rig.ok("describe", "shp", "ahoy")
    assert rig.ok("delete", "-f", "-", stdin=SHIP) == 'ship.example.com "ahoy" deleted\n'
    assert rig.run("get", "ship", "ahoy").exit_code == 1


@pytest.mark.slow
def test_every_kind_that_can_be_listed_can_be_printed(rig, capsys):
    async def print_all():
        async with rig.connect_http() as http:
            served = await discover(http)
            listable = [info for info in served if not info.kind.endswith(("Review", "Binding", "Metrics"))]
            for info in listable:
                ObjectPrinter("wide", namespaces=True).show((await ObjectQuery(info, as_table=True).read(http))[0])
            return len(listable)

    assert rig.do(print_all()) > 50
    assert "kube-system" in capsys.readouterr().out


def test_a_name_with_special_characters_stays_one_part_of_the_path(rig):
    role = {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "metadata": {"name": "a:b?c#d"}}
    rig.ok("apply", "-f", "-", stdin=json.dumps(role))
    assert rig.ok("delete", "clusterrole", "a:b?c#d") == 'clusterrole.rbac.authorization.k8s.io "a:b?c#d" deleted\n'


def test_describe_shows_only_the_sizes_of_a_secrets_values(rig):
    rig.ok("apply", "-f", "-", stdin="{apiVersion: v1, kind: Secret, metadata: {name: s}, stringData: {key: hush}}")
    text = rig.ok("describe", "secret", "s")
    assert ("4 bytes" in text, "hush" in text, "aHVzaA" in text) == (True, False, False)
