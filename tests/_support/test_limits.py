"""CPU quotas of cgroup v1 and v2."""

import math

import pytest

from shoal._support import limits
from shoal._support.fs import atomic_write


@pytest.mark.parametrize(
    ("membership", "files", "expected"),
    [
        ("0::/", {"cpu.max": "400000 100000"}, 4),
        ("0::/", {"cpu.max": "max 100000"}, math.inf),
        ("0::/a/b", {"a/b/cpu.max": "300 100", "a/cpu.max": "150 100"}, 1.5),
        (
            "3:cpu,cpuacct:/host",
            {"cpu/cpu.cfs_quota_us": "50", "cpu/cpu.cfs_period_us": "100"},
            0.5,
        ),
        ("3:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100"}, math.inf),
        ("", {}, math.inf),
    ],
)
def test_quota(tmp_path, membership, files, expected):
    atomic_write(tmp_path / "proc/self/cgroup", membership)
    for name, content in files.items():
        atomic_write(tmp_path / "sys/fs/cgroup" / name, content)
    assert limits.cgroup_cpu_quota(tmp_path) == expected


@pytest.mark.parametrize(("quota", "expected"), [(0.2, 1), (4, 4), (math.inf, 128)])
def test_quota_caps_the_affinity_mask(monkeypatch, quota, expected):
    monkeypatch.setattr("os.sched_getaffinity", lambda _: range(128), raising=False)
    monkeypatch.setattr(limits, "cgroup_cpu_quota", lambda: quota)
    assert limits.available_cpus() == expected
