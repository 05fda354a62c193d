"""Settings files in the encodings that people, Windows and editors save."""

from __future__ import annotations

import pytest

from controlplane.base.errors import ConfigError
from controlplane.kube.encoding.config_file import read_settings_file


@pytest.fixture
def read(tmp_path):
    def read(data: str | bytes):
        path = tmp_path / "settings.yaml"
        path.write_bytes(data.encode() if isinstance(data, str) else data)
        return read_settings_file(path)

    return read


def test_text_stays_text(read):
    found = read("zones: [no, se, on]\ncode: 010\nsince: 2026-01-31\nregion:\nport: 7410\nratio: 1.5\ntls: true\n")
    assert found == {
        "zones": ["no", "se", "on"], "code": "010", "since": "2026-01-31", "port": 7410, "ratio": 1.5, "tls": True,
    }  # fmt: skip


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_every_usual_encoding_and_line_end_reads_the_same(read, encoding, line_end):
    assert read(line_end.join(["name: Müller", "port: 1", ""]).encode(encoding)) == {"name": "Müller", "port": 1}


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (b"name: M\xfcller\n", "UTF-8"),
        ("port: 1\nport: 2\n", "line 2, column 1: the key 'port' is repeated"),
        ("a:\n\xa0\xa0b: 1\n", "no-break space"),
        ("a: 1\nb:\xa02\n\n# note\nc: 3\n", "line 2, column 3: a no-break space"),
        ("a:\xa01\nb: 2\n", "line 1, column 3: a no-break space"),
        ("a: 1\nb:\xa02\n", "line 2, column 3: a no-break space"),
        ("a:\n- 1\n-\xa02\nb: 2\n", "line 3, column 2: a no-break space"),
        ("a:\xa01\n", "line 1 has a no-break space"),
        ("a: 1\n\x1a", "line 2: remove the control character"),
        ("- 1\n", "want names and values"),
        ("a: 1\n---\nb: 2\n", "2 documents"),
    ],
)
def test_what_cannot_be_read_is_an_error_that_names_file_and_cause(read, data, cause):
    with pytest.raises(ConfigError, match=cause) as refused:
        read(data)
    assert "settings.yaml" in str(refused.value)
