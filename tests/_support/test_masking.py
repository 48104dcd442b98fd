"""Secrets are masked wherever a command or a setting has them, and nothing else is."""

import json
import logging
import sys

import pytest

from shoal._support.created_files import digest_arguments
from shoal._support.masking import (
    SECRETS_VARIABLE,
    hiding_in_output,
    mask_secrets,
    share_secrets,
    unmask_secrets,
)
from shoal.cli import main
from shoal.errors import UsageError
from shoal.integrations.shared.command import RunCommand

SECRET = "marked-s3cret"
# `@@` stands for the secret.
WITH_SECRETS = [
    ["--hub_token", "@@", "--lr", "3"],
    ["--wandb-api-key=@@"],
    ["--password", "@@"],
    ["--key", "@@"],
    ["--clientSecret", "@@"],
    ["--HFTOKEN", "@@"],
    ["--aws_secret_access_key", "@@"],
    ["--trainer.logger.init_args.api_key", "@@"],
    ["+logger.comet.api_key=@@", "seed=1"],
    ["--set", 'workload_parameters.token="@@"'],
    ["--set=hub.token=@@"],
    ["--model_args", "pretrained=gpt2,token=@@,dtype=half"],
    ["--kwargs", '{"user": "me", "password": "@@"}'],
    ["--kwargs", "{token: @@, user: me}"],
    ["--resume-args", "--hub_token @@ --resume {checkpoint}"],
    ["--header", "Authorization: Bearer @@"],
    ["--db", "postgresql://@@@host:5432/db"],
    ["--data=https://host/a.tar?X-Amz-Expires=60&X-Amz-Signature=@@&b=1"],
    ["https://host/a?sv=1&sig=@@", "https://host/a?access_token=@@"],
    {
        "api_key": "@@",
        "data": {"url": "https://@@@host", "rows": 3},
        "arguments": ["--token", "@@"],
    },
    {"tokens": 3, "token": ["@@", "@@"]},
]


def fill(settings, value):
    return json.loads(json.dumps(settings).replace("@@", value))


@pytest.fixture(autouse=True)
def forget_shared_secrets(monkeypatch):
    monkeypatch.setenv(SECRETS_VARIABLE, "")


@pytest.mark.parametrize("settings", WITH_SECRETS, ids=json.dumps)
def test_only_the_secret_is_masked_and_the_own_command_brings_it_back(settings):
    given, masked = fill(settings, SECRET), fill(settings, "***")
    assert mask_secrets(given) == mask_secrets(masked) == masked
    with pytest.raises(
        UsageError, match=f"Repeat the command that has them, or set {SECRETS_VARIABLE}"
    ):
        unmask_secrets(masked)
    share_secrets(given)
    share_secrets(masked)
    assert unmask_secrets(masked) == given


def test_a_secret_is_masked_whole():
    given = ["--password=a,b c", "--token", "-starts-with-a-dash", "db://me:p@ss@host/a@b"]
    assert mask_secrets(given) == ["--password=***", "--token", "***", "db://***@host/a@b"]


def test_each_secret_returns_to_its_place_after_the_keys_are_sorted():
    share_secrets({"token": "first", "api_key": "second", "separator": "***"})
    stored = {"api_key": "***", "separator": "***", "token": "***"}
    assert unmask_secrets(stored) == {"api_key": "second", "separator": "***", "token": "first"}


@pytest.mark.parametrize(
    "words",
    [
        "--tokenizer gpt2 --max_new_tokens 64 --token-file a.txt --keyword cat --monkey 1",
        "--eos_token </s> --text_key body data.label_key=y --author me",
        "--use_auth_token --lr 3 --use_key -m x",
        "s3://bucket/me@home/run git@host:a/b https://host/a?b=c@d",
    ],
)
def test_other_arguments_stay(words):
    assert mask_secrets(words.split()) == words.split()


def test_output_loses_the_secrets_of_the_command_and_the_environment(capsys, monkeypatch, tmp_path):
    monkeypatch.setenv("HF_TOKEN", "from-the-environment")
    monkeypatch.setenv("SHOAL_TLS_KEY", str(tmp_path))
    handler = logging.StreamHandler()
    with hiding_in_output(["--token", SECRET, "db://me:its-password@host", "--use_key", "True"]):
        print(SECRET, "from-the-environment", "its-password", True, tmp_path, "ftp://a:b@host")
        handler.handle(logging.makeLogRecord({"msg": f"Logged {SECRET}."}))
        with pytest.raises(TypeError):
            sys.stdout.write(b"")
    print(SECRET)
    assert capsys.readouterr() == (
        f"*** *** *** True {tmp_path} ftp://***@host\n{SECRET}\n",
        "Logged ***.\n",
    )


def test_an_error_of_a_command_does_not_repeat_a_secret(capsys):
    assert main(["status", "run", f"token={SECRET}"]) == 2
    assert "token=***" in capsys.readouterr().err


def test_a_suggested_command_has_no_secret():
    command = RunCommand(options=[["--tls-key", "key.pem"]], program=["a.py", "--password", "pw"])
    assert command.format_with_adapter("lightning") == (
        "shoal run --tls-key key.pem --adapt lightning a.py --password '***'"
    )


def test_a_renewed_token_leaves_the_command_the_same():
    digests = [digest_arguments(each.split()) for each in ("--token a", "--token b", "--tokens b")]
    assert digests[0] == digests[1] != digests[2]
