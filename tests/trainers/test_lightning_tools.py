"""What public tools on top of Lightning do, each as an option of the small script."""

from decimal import DecimalTuple

import pytest
from lightning.fabric.utilities import AttributeDict

from tests.trainers.test_attributes import restart, start
from tests.trainers.test_lightning import Job

pytestmark = pytest.mark.timeout(400)
LIBRARIES = ["lightning.pytorch"]


@pytest.mark.parametrize("value", [AttributeDict(width=8), DecimalTuple(0, (1,), 0)])
def test_a_librarys_own_kind_of_dict_or_tuple_travels(value):
    """A data module makes such a dict for its ``hparams``, and Kornia keeps a named tuple."""
    old = start()
    old.notes.best = value
    new, left = restart(old)
    assert left == {}
    assert new.notes.best == value and type(new.notes.best) is type(value)


@pytest.mark.processes
@pytest.mark.release_check
def test_each_rank_keeps_its_own_schedulers_state(run, tmp_path):
    """PyTorch Forecasting reduces the rate on a plateau of each rank's own validation loss."""
    job = Job(run, tmp_path, "plateau")
    job.launch("kill 0 on_train_batch_end 10")
    job.assert_is_undisturbed()


@pytest.mark.processes
@pytest.mark.release_check
def test_a_warning_says_once_that_the_ranks_rates_differ(run, tmp_path):
    job = Job(run, tmp_path, "plateau impatient", workers=0)
    output = job.launch("kill 0 on_train_batch_end 10", warnings=1)
    assert output.count("different learning rates, [0.02] and [0.002]") == 1


@pytest.mark.processes
@pytest.mark.release_check
def test_a_score_that_the_module_gathers_itself_allows_another_size(run, tmp_path):
    """As NeuralForecast's does."""
    job = Job(run, tmp_path, "steady late")
    job.resize({2: 1, 7: 2})
    job.assert_has_same_steps()
    assert job.list_faults("out/only-0.pt") == []


@pytest.mark.processes
@pytest.mark.release_check
def test_one_ranks_score_from_the_validations_end_keeps_the_size(run, tmp_path):
    job = Job(run, tmp_path, "late unsynced", workers=0)
    assert "covers only one rank's samples" in job.launch()


@pytest.mark.processes
@pytest.mark.release_check
def test_a_stream_that_goes_on_over_the_epochs_keeps_its_position(run, tmp_path):
    """As GluonTS's does."""
    job = Job(run, tmp_path, "endless")
    job.launch("kill 0 on_after_backward 6", "kill 1 on_train_batch_end 14")
    job.assert_is_undisturbed()


@pytest.mark.processes
@pytest.mark.release_check
def test_a_copy_of_a_trainer_for_one_device_trains_on_all_workers(run, tmp_path):
    """RecTools trains with a deep copy."""
    job = Job(run, tmp_path, "steady single copied", workers=0)
    run("ddp", "--run-dir", "run", "--workers", "2", job.script, "steady")
    job.launch("kill 0 on_train_batch_end 6")
    job.assert_has_same_steps()


@pytest.mark.processes
@pytest.mark.release_check
def test_the_generators_in_a_data_sets_parts_travel(run, tmp_path):
    """CAREamics has one in each transform. The validation's data set has one too."""
    job = Job(run, tmp_path, "transform")
    job.launch("kill 0 on_after_backward 6", "kill 1 on_validation_batch_end 12")
    job.assert_is_undisturbed()


@pytest.mark.processes
@pytest.mark.release_check
def test_no_rank_replaces_rank_0s_directory_with_a_link_to_its_own(run, tmp_path):
    """In anomalib, each rank takes the next free version."""
    job = Job(run, tmp_path, "numbered", workers=0)
    job.launch("kill 1 on_train_batch_end 2")
    assert [each.is_symlink() for each in job.directory.glob("out/v*")] == [False, False]
