"""``training_args.bin`` loses its secrets only where it is uploaded."""

import pytest
import torch
from transformers import TrainingArguments

from shoal._support.patches import list_active
from shoal.frameworks.hugging_face.secrets import save_without_secrets


@pytest.mark.parametrize(("url", "stored"), [("", "hf_secret"), ("s3://bucket/run", None)])
def test_the_token_is_saved_only_in_a_local_run(url, stored, tmp_path, monkeypatch, request):
    args = TrainingArguments(str(tmp_path), hub_token="hf_secret", use_cpu=True, report_to=[])
    monkeypatch.setenv("SHOAL_BUCKET_URL", url)
    before = list_active()
    save_without_secrets()
    for patch in set(list_active()) - set(before):
        request.addfinalizer(patch.undo)
    torch.save(args, tmp_path / "training_args.bin")
    loaded = torch.load(tmp_path / "training_args.bin", weights_only=False)
    assert (loaded.hub_token, loaded.output_dir) == (stored, args.output_dir)
    assert args.hub_token == "hf_secret"
