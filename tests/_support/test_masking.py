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
    showing_results,
    unmask_secrets,
)
from shoal.cli import main
from shoal.errors import UsageError
from shoal.frameworks.command import RunCommand, build_variables

SECRET = "marked-s3cret"
RANDOM_TOKEN = "x_Qm7Tz0Lk4Vb9Rw2Hs8Nd5Yc"
# `@@` stands for the secret.
WITH_SECRETS = [
    ["--hub_token", "@@", "--lr", "3"],
    ["--wandb-api-key=@@"],
    ["--password", "@@"],
    ["--pwd", "@@"],
    ["--hf_token_write", "@@"],
    ["--api_keys", "@@", "@@", "--lr", "3"],
    ["--db_pass", "@@", "a.yaml"],
    ["--clientSecret", "@@"],
    ["--any_service_token", "@@"],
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
    given, masked = fill(settings, RANDOM_TOKEN), fill(settings, "***")
    assert mask_secrets(given) == mask_secrets(masked) == masked
    with pytest.raises(
        UsageError, match=f"Repeat the command that has them, or set {SECRETS_VARIABLE}"
    ):
        unmask_secrets(masked)
    share_secrets(given)
    share_secrets(masked)
    assert unmask_secrets(masked) == given


@pytest.mark.parametrize(
    ("form", "secret"),
    [
        ("--password={}", "a,b c"),
        ("--token {}", "-starts-with-a-dash"),
        ("db://{}@host/a@b", "me:p@ss"),
        *(("db.password={}", f"ab{sign}cd") for sign in ',&; "{'),
        ("--set=+db.password={}", "ab,cd"),
        *(("sql://{}@host/db", f"me:{word}") for word in ("ab/cd", "ab#cd", "ab?cd", "/a@b")),
        ("--hf_token_write {}", "short"),
    ],
)
def test_a_credential_is_masked_whole(form, secret):
    given, masked = ([word.format(value) for word in form.split()] for value in (secret, "***"))
    assert mask_secrets(given) == masked


@pytest.mark.parametrize(
    "form",
    [
        *("--dataset_key {}", "--s3_key=data/{}.jsonl", "data.key={}", "--key {}"),
        *("--blank_token {}", "--secret_id {}", "--second_pass {}", "--set a=1,data.key={},b=2"),
        *("oci://{}@namespace/a", "--model_args token=abc,pretrained={}"),
    ],
)
def test_what_may_be_a_secret_or_a_setting_is_masked_and_still_compared(form):
    first, second = (form.format(value).split() for value in ("sst2", "mnli"))
    masked = mask_secrets(first)
    assert "sst2" not in str(masked) and "abc" not in str(masked)
    assert mask_secrets(masked) == masked != mask_secrets(second)
    share_secrets(first)
    share_secrets(masked)
    assert unmask_secrets(masked) == first
    share_secrets(second)
    with pytest.raises(UsageError, match="has another value"):
        unmask_secrets(masked)


def test_a_digest_is_the_same_in_every_release():
    assert mask_secrets(["--dataset_key", "sst2"]) == ["--dataset_key", "***aacd479d"]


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
        "--pad_token x --max_tokens 8 --token_dropout 0.1 --forward_pass half --key_dim 8",
        "abfs://data@account.dfs.core.windows.net/a http://host:80/a@b http://[::1]:80/a@b",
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


def test_the_paths_of_results_are_printed_as_they_are(capsys):
    command = ["--run-dir=runs/summarization", "--task_key=summarization", "--data_key=wikipedia"]
    with hiding_in_output(command):
        print("runs/summarization", "wikipedia")
        with showing_results():
            print("out/wikipedia/model.pt")
        print("wikipedia")
    assert capsys.readouterr().out == "runs/summarization ***\nout/wikipedia/model.pt\n***\n"


def test_an_error_of_a_command_does_not_repeat_a_secret(capsys):
    assert main(["status", "run", f"token={SECRET}"]) == 2
    assert "token=***" in capsys.readouterr().err


def test_a_suggested_command_has_no_secret():
    command = RunCommand(options=[["--tls-key", "key.pem"]], program=["a.py", "--password", "pw"])
    assert command.format_with_adapter("lightning") == (
        "shoal run --tls-key key.pem --adapt lightning a.py --password '***'"
    )


def test_a_workers_variables_have_no_secret():
    command = RunCommand(
        options=[["--notice-command", f"a --token {SECRET}"]], program=["a.py", "--token", SECRET]
    )
    variables = str(build_variables("lightning", command))
    assert "a.py" in variables and SECRET not in variables


def test_a_renewed_token_leaves_the_command_the_same():
    digests = [digest_arguments(each.split()) for each in ("--token a", "--token b", "--tokens b")]
    assert digests[0] == digests[1] != digests[2]
