"""Tests that need optional software are skipped if it is missing, except in CI, where they fail."""

import pytest
from support.optional_software import need_chromium, need_package, need_program, need_several_hosts


@pytest.mark.parametrize(("test_all", "outcome"), [("", pytest.skip.Exception), ("1", pytest.fail.Exception)])
def test_missing_software_fails_a_test_only_if_all_tests_are_required(tmp_path, monkeypatch, test_all, outcome):
    monkeypatch.setenv("GOSGD_TEST_ALL", test_all)
    monkeypatch.setenv("PATH", str(tmp_path))
    for need in (need_chromium, need_several_hosts, lambda: need_package("absent"), lambda: need_program("absent")):
        with pytest.raises((pytest.skip.Exception, pytest.fail.Exception)) as caught:
            need()
        assert caught.type is outcome


def test_the_tests_of_several_hosts_are_not_skipped_if_all_tests_are_required():
    need_several_hosts()
