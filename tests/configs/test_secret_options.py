"""Which options count as secrets, and how their values survive in the files that gosgd writes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gosgd.configs.loader import conceal_text
from gosgd.configs.secret_store import SECRETS_FILE, check_revealed, conceal, reveal, write_config
from gosgd.utils import secret_options
from gosgd.utils.errors import ConfigError
from gosgd.utils.secret_options import mask_secrets

VALUE = "q7Zp2LmXv9Rt4KcW8nBd"


@pytest.fixture(autouse=True)
def no_remembered_secrets(monkeypatch):
    monkeypatch.setattr(secret_options, "_remembered", set())


@pytest.mark.parametrize(
    "name",
    [
        *("hf_token", "token", "use_auth_token", "hubToken", "HF_TOKEN", "comet_token", "loop.hf_token", "api_key"),
        *("apikey", "X-Api-Key", "comet_key", "password", "db_pass", "client_secret", "aws_secret_access_key"),
        *("credentials", "Authorization", "api_key_2", "slack_webhook_url"),
    ],
)
def test_a_secret_is_recognized_by_its_name(name):
    flag = "--" + name.replace("_", "-")
    for template in (lambda v: {"a": [{name: v}]}, lambda v: [f"{name}={v}"], lambda v: [flag, v, f"{flag}={v}", "x"]):
        assert mask_secrets(template(VALUE)) == template("<secret>")


@pytest.mark.parametrize(
    "text",
    [
        "https://alice:{}@example.org/data.csv",
        "postgresql://alice:{}@db:5432/runs",
        "https://{}@example.org/repository.git",
        "https://{}:@example.org",
        "https://example.org/data?version=2&X-Amz-Signature={}&part=1",
        "Server=db;Password={};Database=runs",
        "loop={{name: 'a:b', hf_token: {}, pad_token: x}}",
        '--options={{"lr": 1, "api_key": "{}"}}',
        "loop.url=s3://id:{}@bucket",
        "Authorization: {}",
        "upload --token {} --force",
    ],
)
def test_a_secret_is_recognized_by_its_place_in_a_text(text):
    assert mask_secrets(text.format(VALUE)) == text.format("<secret>")


def test_short_numeric_and_nested_secrets_and_their_copies_are_masked():
    options = {"password": 1234, "wandb_key": "abc", "auth": ["me", "p w"], "api_key": VALUE, "copy": f"a {VALUE}"}
    masked = dict.fromkeys(options, "<secret>") | {"auth": ["<secret>"] * 2, "copy": "a <secret>"}
    assert mask_secrets(options) == masked
    assert mask_secrets(["ftp://me:p@ss@host/a", "s3://id:a/b+c@d"]) == [
        "ftp://me:<secret>@host/a",
        "s3://id:<secret>@d",
    ]


def test_the_token_of_a_known_service_is_masked_under_any_name():
    assert mask_secrets({"login": f"hf_{VALUE}", "note": f"sk-proj-{VALUE}"}) == {
        "login": "<secret>",
        "note": "<secret>",
    }


def test_other_options_stay_readable():
    options = {
        **{"pad_token": "PAD_TOKEN_1", "eos_token": "</s>", "tool_token": "<|tool_call|>", "answer_token": "positive"},
        **{"max_tokens": 512, "tokenizer": "org/gpt2-v2", "pad_token_id": 0, "stop_tokens": ["END_OF_TEXT"]},
        **{"text_key": "content", "key": "input_ids", "token": True, "api_key": None, "password": "", "author": "Ada"},
        **{"token_file": "/home/me/token", "first_pass": 3, "prompt": "Predict the next token: Wonderful"},
        "name": "hf_llama3_8B_instruct_finetune_2024_v2",
        "urls": ["https://example.org:8080/a@b", "hf://datasets/a/b@main", "ssh://git@example.org/a", "a:b"],
        "arguments": ["--use-auth-token", "--epochs", "3", "--pad-token", "PAD_TOKEN_1", "--max-tokens=512"],
    }
    assert mask_secrets(options) == options


WORDS = st.lists(st.sampled_from([*"a1=:@/'\" ,{", "://", "token", "password", "--", VALUE])).map("".join)


@given(st.dictionaries(st.sampled_from(["password", "token", "url"]), WORDS | st.integers() | st.lists(WORDS)))
def test_concealed_options_are_restored_exactly(tmp_path_factory, options):
    folder = tmp_path_factory.getbasetemp() / "concealed"
    concealed = conceal(options)
    write_config(folder / "job.yaml", repr(concealed))
    assert reveal(concealed, folder) == options
    (folder / SECRETS_FILE).unlink(missing_ok=True)


def test_a_mask_is_never_used_as_a_value(tmp_path):
    for masked in (conceal({"hf_token": VALUE}), mask_secrets({"url": f"https://me:{VALUE}@example.org"})):
        with pytest.raises(ConfigError, match="got a masked secret, expected its value; set the option again"):
            check_revealed(reveal(masked, tmp_path))
    check_revealed({"prompt": "Keep the <secret> to yourself"})


@pytest.mark.parametrize(
    "comment",
    [
        "old: hf_abcdefghijklmnopqrstuvwxyzABCDEFGH",
        "api_key: hunter22",
        "the password is swordfish",
        "https://me:swordfish@example.org",
        "for W&B 4f9a1c0b7d2e4f9a1c0b7d2e4f9a1c0b7d2e4f9a",
    ],
)
def test_a_comment_with_a_secret_is_not_stored(comment):
    assert conceal_text(f"name: job  # {comment}\n") == "name: job\n"


def test_other_comments_are_stored():
    text = "# One token per byte, and the key idea is gossip.\nname: job  # pad_token: none\n"
    assert conceal_text(text) == text
