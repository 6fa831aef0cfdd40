"""Files that users name: text from Windows, binary secrets, pipes, and files that are far too large."""

import base64
import io
import os
import sys

import pytest

from storage_model.errors import UserError
from storage_model.options.broker import parse_broker
from storage_model.options.secret import SecretSource, has_token
from storage_model.options.text import parse_toml
from storage_model.process.mqtt_connection import _make_tls_context
from storage_model.process.pem_files import read_pem, read_private_key
from storage_model.process.secret_files import read_http_token, read_secret
from storage_model.process.user_files import read_text
from target.api.prompt import read_token
from target.command_framework.profile import load_profile
from target.configuration.credentials import digest_secrets, load_secrets
from target.emulator.device_profiles.dumps import read_dump
from target.emulator.device_profiles.files import SHIPPED, load_device_profile
from tests.support.configuration import parse_config
from tests.support.link_certificates import Authority

from_windows = pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])


def encode(text, encoding):
    return ("\ufeff" + text.replace("\n", "\r\n")).encode(encoding)


def write(path, data):
    path.write_bytes(data)
    path.chmod(0o600)
    return str(path)


@from_windows
def test_text_from_windows_equals_clean_text(tmp_path, encoding):
    assert read_text(write(tmp_path / "f", encode("a\n# Zürich\n", encoding)), "f") == "a\n# Zürich\n"


@pytest.mark.parametrize("mark", [b"", b"\xef\xbb\xbf"])
def test_other_encoding_is_refused_with_its_line(tmp_path, mark):
    with pytest.raises(UserError, match=r"^f: line 3 is not UTF-8 text; save"):
        read_text(write(tmp_path / "f", mark + b"a\r\nb\r\n\xfc\r\n"), "f")


def test_pipe_is_read():
    reader, writer = os.pipe()
    os.write(writer, b"piped\n")
    os.close(writer)
    with open(reader, "rb"):
        assert read_text(f"/dev/fd/{reader}", "f") == "piped\n"


@from_windows
@pytest.mark.parametrize("secret", ["twelve chars", "Grüße aus Köln", "очень секретно", "x" * 255])
@pytest.mark.parametrize("ending", ["", "\n"])
def test_secret_from_windows_equals_the_clean_one(tmp_path, encoding, secret, ending):
    source = SecretSource(write(tmp_path / "f", encode(secret + ending, encoding)))
    assert read_secret(source).value == secret.encode()


@pytest.mark.parametrize("data", [bytes(range(16)), bytes(range(200, 215)), b"first line\r\nsecond line"])
def test_secret_without_a_mark_keeps_its_bytes(tmp_path, data):
    assert read_secret(SecretSource(write(tmp_path / "f", data))).value == data


@pytest.mark.parametrize("mark", [b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff"])
def test_secret_with_a_mark_is_refused_if_it_does_not_decode(tmp_path, mark):
    with pytest.raises(UserError, match="starts with a byte order mark, but is not text"):
        read_secret(SecretSource(write(tmp_path / "f", mark + bytes(range(200, 215)))))


@pytest.mark.parametrize("text", ["{} \n", "{}\n\n", "\n\t{}\r\n\r\n", "{}\xa0\n"])
def test_white_space_around_an_http_token_is_ignored(tmp_path, text):
    token = read_http_token(SecretSource(write(tmp_path / "f", text.format("twelve chars").encode())))
    password = base64.b64encode(b"admin:twelve chars ").decode()
    assert has_token("Bearer twelve chars", token) and has_token(f"Basic {password}", token)
    assert not has_token("Bearer twelve  chars", token)


def test_http_token_of_two_lines_is_refused(tmp_path):
    with pytest.raises(UserError, match="more than one line"):
        read_http_token(SecretSource(write(tmp_path / "f", b"twelve chars\nand a comment\n")))


@pytest.mark.parametrize("space", ["\xa0", "\u202f"])
def test_no_break_spaces_in_a_dump_count_as_spaces(space):
    dump = "00000000  00 00 06 12 1f 00 00 02  45 58 41 4d 50 4c 45 20  |........EXAMPLE |"
    assert read_dump(dump.replace(" ", space), "f") == bytes.fromhex("000006121f000002") + b"EXAMPLE "


@pytest.mark.parametrize(
    ("line", "named"),
    [
        ('b\xa0= "secret"', "U+00A0 NO-BREAK SPACE"),
        ("b = \u201csecret\u201d", "U+201C LEFT DOUBLE QUOTATION MARK"),
        ("b = secret", None),
        ("b =", None),
    ],
)
def test_toml_error_names_an_unusual_character(line, named):
    with pytest.raises(UserError, match="line 2") as raised:
        parse_toml(f"a = 1\n{line}\n", "f", "")
    assert (named in str(raised.value) if named else "U+" not in str(raised.value)) and "secret" not in str(
        raised.value
    )


@pytest.mark.parametrize(("ending", "is_odd"), [(b"\r\n", False), (b" \r\n", True), (b"\n\n", True)])
def test_white_space_stays_in_a_secret_with_a_warning(tmp_path, caplog, ending, is_odd):
    path = write(tmp_path / "f", b"twelve chars" + ending)
    rule = f'[[access]]\ninitiator = "*"\nchap_user = "u"\nchap_secret_file = "{path}"'
    secrets = load_secrets(parse_config(f'[array]\n[[volumes]]\nname = "v"\nsize = "1M"\n{rule}', "f.toml"))
    assert len(secrets.access_rules[0].chap.secret.value) == 12 + is_odd
    assert ("ends with a space or an empty line" in caplog.text) == is_odd


@from_windows
def test_token_from_windows_is_read_from_standard_input(monkeypatch, encoding):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(encode("pv1abc\n", encoding))))
    assert read_token("-") == "pv1abc\n"


@from_windows
def test_certificates_from_windows_are_loaded(tmp_path, encoding):
    files = Authority(tmp_path).issue("client", "1")
    for path in (files.certificate, files.private_key, files.ca):
        path.write_bytes(encode(f"# Zürich\n{path.read_text()}", encoding))
    keys = dict(zip(("certificate_file", "private_key_file", "ca_file"), files.paths(), strict=True))
    assert _make_tls_context(parse_broker("mqtts://h", keys)).cert_store_stats()["x509"] == 1


@from_windows
def test_profiles_from_windows_are_loaded(tmp_path, encoding):
    text = '[[arrays]]\nsite = "a"\nurl = "https://a"\nfingerprint = "00"\ntoken = "t"\n'
    write(tmp_path / "client.toml", encode(text, encoding))
    assert load_profile(tmp_path / "client.toml")[0].remote.token == "t"

    device = write(tmp_path / "device.toml", encode(SHIPPED["tgt"].read_text(), encoding))
    assert load_device_profile(device, "") == load_device_profile("tgt", "")


def test_binary_dump_keeps_its_bytes_even_if_it_starts_like_a_mark(tmp_path):
    write(tmp_path / "capacity.bin", bytes.fromhex("feffffff00000200"))
    binary = write(tmp_path / "binary.toml", b'capacity_file = "capacity.bin"')
    text = write(tmp_path / "text.toml", b'capacity = "feffffff00000200"')
    assert load_device_profile(binary, "") == load_device_profile(text, "")


@pytest.fixture
def image(tmp_path):
    """A disk image that would fit in no memory, and take hours to read."""
    path = write(tmp_path / "disk.img", b"")
    os.truncate(path, 1 << 40)
    return path


@pytest.mark.parametrize("read", [read_text, read_pem, read_private_key, load_device_profile])
def test_disk_image_is_refused_at_once(image, read):
    with pytest.raises(UserError, match=r"larger than the limit of \d+ MiB"):
        read(image, "key")


def test_disk_image_that_a_configuration_names_is_refused_at_once(image):
    text = f'[array]\n[[volumes]]\nname = "v"\nsize = "1M"\n[http]\nlisten = "[::1]:1"\ntoken_file = "{image}"'
    config = parse_config(text, "f.toml")
    assert digest_secrets(config) == {"http.token_file": b""}
    with pytest.raises(UserError, match=r"http.token_file: .*disk.img: larger than"):
        load_secrets(config)
