"""The name and the variables with which restic reaches a backup location."""

import pytest

from controlplane.base.errors import ConfigError
from controlplane.client.restic.location import repository_in


def test_a_directory_needs_no_variables():
    assert repository_in("/backups", {"AWS_SECRET_ACCESS_KEY": "secret"}) == ("/backups/volumes", {})


def test_the_options_of_a_url_win_over_the_environment_and_other_variables_are_not_passed_on():
    environment = {"AWS_ENDPOINT_URL": "http://other.invalid", "AWS_REGION": "far", "HOME": "/nowhere"}
    name, variables = repository_in("s3://bucket/prefix/?endpoint_url=http://store.invalid&region=near", environment)
    assert name == "s3:http://store.invalid/bucket/prefix/volumes"
    assert variables["AWS_DEFAULT_REGION"] == "near"
    assert "HOME" not in variables


@pytest.mark.parametrize("place", ["gs://bucket", "s3:///prefix"])
def test_other_urls_are_refused(place):
    with pytest.raises(ConfigError, match="must be a directory or s3://BUCKET/PREFIX"):
        repository_in(place, {})
