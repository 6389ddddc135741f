"""The checksums of the user's modules, which runs and sweeps have stored."""

import pytest

from structlearn.hpc.config.source_checksums import source_checksum

SOURCE = '''\
größe = 3  # a comment
print("é", f"{größe + 1:>{größe}} {{braces}} {f'{ größe }'}", f"""
# no comment {größe = }
""")
'''


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_f_strings_have_the_checksum_that_python_3_11_has_stored(tmp_path, encoding):
    (tmp_path / "net.py").write_text(SOURCE, encoding=encoding)
    assert source_checksum(tmp_path / "net.py") == "9f8d1711"


@pytest.mark.parametrize("prefix", ["f", "t"])
def test_doubled_braces_count(tmp_path, prefix):
    (tmp_path / "one.py").write_text(prefix + '"{x}"')
    (tmp_path / "two.py").write_text(prefix + '"{{x}}"')
    assert source_checksum(tmp_path / "one.py") != source_checksum(tmp_path / "two.py")
