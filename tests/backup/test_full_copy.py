"""The reader of a full copy reports the damage of any file unless a spare replaces it."""

import errno
from contextlib import nullcontext
from itertools import product
from unittest.mock import patch

import pytest

from iotdb_cluster.backup.jobs import Job
from iotdb_cluster.common.errors import CallerError, CorruptData
from iotdb_cluster.old_formats import full_copy
from tests.backup.full_copies import full_copy_of
from tests.backup.scenario import Fleet


def is_refused(path: str, *, has_spares: bool, is_salvage: bool) -> bool:
    if path in ("/backup/backup.json", "/backup/meta"):
        return not (has_spares and is_salvage)
    # Without a checksum of the list, an unreadable file of the checkpoint may be a schema with a corrupt name.
    return not (has_spares or is_salvage or "/units/" in path or "/schema-" in path)


@patch.object(full_copy, "PIECE_BYTES", 150)
def test_each_damaged_file_is_refused_reported_or_replaced_by_its_spare() -> None:
    with Fleet() as fleet:
        fleet.write([0])
        files = full_copy_of(fleet)
        fleet.put_files(files)
        disk, world = fleet.disk(1), fleet.nodes[1].context.world
        fingerprint = full_copy.FullCopy(world, "/backup").fingerprint

        for has_spares in (True, False):
            for path, damage, is_salvage in product(files, ["lost", "reversed", "bad sector"], [False, True]):
                if damage == "lost":
                    disk.remove(path)
                elif damage == "reversed" or path.endswith(".json"):
                    fleet.put_files({path: files[path][::-1]})
                else:
                    disk.fault = lambda call, name, bad=path: errno.EIO if (call, name) == ("read", bad) else None
                advice = "try --salvage" if has_spares else "use another" if is_salvage else "--"
                refusal = pytest.raises((CallerError, CorruptData), match=advice)
                with refusal if is_refused(path, has_spares=has_spares, is_salvage=is_salvage) else nullcontext():
                    archive = full_copy.FullCopy(world, "/backup", is_salvage)
                    fleet.run(archive.check(archive.index.files(), Job(1, "restore", 0)))
                    reasons = [*archive.damage.files.values(), *archive.damage.manifests.values()]
                    assert len(reasons) == ("/units/" in path or "/schema-" in path)
                    assert all(path in reason for reason in reasons)
                    may_hide = is_salvage and not has_spares and damage == "lost" and "/units/" not in path
                    assert (archive.fingerprint, archive.damage.may_hide_schemas) == (fingerprint, may_hide)
                disk.fault = None
                fleet.put_files({path: files[path]})
            for path in [path for path in files if path.endswith(".spare")]:
                disk.remove(path)
                del files[path]
