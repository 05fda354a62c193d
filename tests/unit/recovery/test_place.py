

def test_a_restore_that_brings_only_a_region_keeps_the_stored_credentials_of_the_bucket():
    stored = BackupSettings(place="s3://bucket/a", environment={"AWS_ACCESS_KEY_ID": "id", "AWS_REGION": "old"})
    region = {"AWS_REGION": "new"}
    assert moved_to(stored, "s3://bucket/b", region).environment == {"AWS_ACCESS_KEY_ID": "id", **region}
    assert moved_to(stored, "s3://another/b", region).environment == region
