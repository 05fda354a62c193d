"""What a program removes after the test process that started it has ended."""

from pathlib import Path

from controlplane.envtest.lifetime import remove_if_temporary


def test_only_a_folder_that_envtest_has_created_is_removed(tmp_path: Path) -> None:
    temporary, chosen = tmp_path / "k8s_test_framework_1", tmp_path / "k8s_test_framework_2" / "chosen"
    for folder in (temporary, chosen):
        folder.mkdir(parents=True)
        (folder / "data").touch()
    (temporary / "link").symlink_to(chosen)
    for folder in (temporary, temporary, chosen):
        remove_if_temporary(folder)
    assert not temporary.exists()
    assert (chosen / "data").exists()
