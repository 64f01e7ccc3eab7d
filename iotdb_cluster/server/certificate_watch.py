"""Loads renewed certificate files while a node runs, and logs certificates that expire soon.

The files are compared by content, so it does not matter whether they are overwritten, renamed or reached through a
symbolic link that changes.
"""

from __future__ import annotations

import asyncio
import logging

from iotdb_cluster.cluster.config import BadConfiguration
from iotdb_cluster.cluster.config.credentials import Credentials, LoadedTls, describe_renewal
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.runtime.world import World, read_outside
from iotdb_cluster.server.credentials import current_digests, load_again

logger = logging.getLogger("iotdb_cluster.node")

CHECK_INTERVAL_S = 1.0
REMINDER_MS = DAY_MS  # an unchanged warning is logged again after this time


class CertificateWatch:
    """Keeps a node's certificates equal to their files, as long as those are usable."""

    def __init__(self, world: World, credentials: Credentials) -> None:
        self._world = world
        self._credentials = credentials
        self._previous_digests: dict[str, list[bytes]] = {}  # by configuration key, at the previous check
        self._logged_ms: dict[str, float] = {}  # by current warning

    async def run(self) -> None:
        """Check the files periodically until cancelled. Return at once if the node does not use TLS."""
        while self._credentials.configured_tls:
            await self.check()
            await asyncio.sleep(CHECK_INTERVAL_S)

    async def check(self) -> None:
        """Load the files that have changed but are the same as at the previous check, and log new warnings."""
        for tls in self._credentials.configured_tls:
            files = tls.files
            digests = await read_outside(self._world.workers, files[0].path, current_digests, files)
            if digests == [file.digest for file in files]:
                tls.renewal_failure = ""
            elif digests == self._previous_digests.get(tls.setting):  # otherwise they may still be being written
                await self._renew(tls, digests)
            self._previous_digests[tls.setting] = digests
        self._log_warnings()

    async def _renew(self, tls: LoadedTls, digests: list[bytes]) -> None:
        files = tls.files
        try:
            new = await read_outside(self._world.workers, files[0].path, load_again, tls)
            tls.check_renewal(new)
        except (BadConfiguration, ValueError) as error:
            tls.renewal_failure = str(error)
            return
        is_overtaken = tls.files is not files  # by a reload of the configuration, which may name other files
        if not is_overtaken and [file.digest for file in new.files] == digests:
            logger.info("%s", describe_renewal(tls, new))
            tls.renew(new)

    def _log_warnings(self) -> None:
        now_ms = self._world.clock.monotonic_ms()
        warnings = [warning.sentence for warning in self._credentials.warnings(self._world.clock.wall_ms() / 1000)]
        self._logged_ms = {
            warning: logged_ms
            for warning, logged_ms in self._logged_ms.items()
            if warning in warnings and now_ms - logged_ms < REMINDER_MS
        }
        for warning in warnings:
            if warning not in self._logged_ms:
                logger.warning("%s", warning)
                self._logged_ms[warning] = now_ms
