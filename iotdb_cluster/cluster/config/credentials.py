"""The secret and certificates from the files that the configuration names. They are never logged or shared."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.time_units import DAY_S
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.runtime.certificates import Certificate, format_time
from iotdb_cluster.runtime.tls import Tls

EXPIRY_WARNING_S = 30 * DAY_S


@dataclass(frozen=True, slots=True)
class TlsFile:
    """A certificate, key or authority file as it was read. `setting` is the configuration key that names it."""

    setting: str
    path: str
    digest: bytes
    certificates: tuple[Certificate, ...] = ()


@dataclass(slots=True)
class LoadedTls(Tls):
    """SSL contexts with the files that they were loaded from, the node's own certificate first.

    `defect` says why peers would have refused the certificate when it was loaded. `renewal_failure` says why the
    current content of the files is not in use.
    """

    files: tuple[TlsFile, ...] = field(kw_only=True)
    defect: str = ""
    renewal_failure: str = ""

    @property
    def setting(self) -> str:
        """The configuration key of the node's own certificate."""
        return self.files[0].setting

    def check_renewal(self, new: LoadedTls) -> None:
        """Raise ValueError if `new` would replace a certificate that was usable with one that is not."""
        if new.defect and not self.defect and new.files != self.files:
            raise ValueError(f"{new.setting}={new.files[0].path}: {new.defect}")

    def renew(self, new: LoadedTls) -> None:
        """Use the certificates of `new` for all future connections."""
        self.server_context = new.server_context
        self.client_context = new.client_context
        self.files = new.files
        self.defect = new.defect
        self.renewal_failure = ""

    def first_expiries(self) -> Iterator[tuple[TlsFile, Certificate]]:
        """Yield each file that has certificates, with the one that expires first."""
        for file in self.files:
            if file.certificates:
                yield file, min(file.certificates, key=lambda certificate: certificate.expires_s)


@dataclass(frozen=True, slots=True, repr=False)
class Credentials:
    """The shared secret that authenticates nodes to each other, and the TLS settings; empty or None if unset."""

    cluster_secret: bytes = b""
    internal_tls: LoadedTls | None = None
    client_tls: LoadedTls | None = None
    exposed_files: dict[str, str] = field(default_factory=dict)  # by key: secret files that every user can read

    @property
    def authenticates_peers(self) -> bool:
        """Whether a node on another machine can prove that it belongs to the cluster."""
        return bool(self.cluster_secret) or self.internal_tls is not None

    @property
    def configured_tls(self) -> list[LoadedTls]:
        return [tls for tls in (self.internal_tls, self.client_tls) if tls is not None]

    def renew_certificates(self, new: Credentials) -> list[str]:
        """Use the certificates of `new` for all future connections, and return a description of each.

        Raises ValueError and changes nothing if one of them is unusable. Turning TLS on or off requires a restart.
        """
        pairs = [
            (current, reloaded)
            for current, reloaded in ((self.internal_tls, new.internal_tls), (self.client_tls, new.client_tls))
            if current is not None and reloaded is not None
        ]
        for current, reloaded in pairs:
            current.check_renewal(reloaded)
        descriptions = []
        for current, reloaded in pairs:
            descriptions.append(describe_renewal(current, reloaded))
            current.renew(reloaded)
        return descriptions

    def renew_exposed_files(self, new: Credentials) -> None:
        exposed = dict(new.exposed_files)  # `new` may be this object
        self.exposed_files.clear()
        self.exposed_files.update(exposed)

    def permission_warnings(self) -> list[Finding]:
        """Return a warning for each secret file that every user could read when the configuration was loaded."""
        return [
            Finding.problem(f"every user of this machine can read {path}", f"run chmod 600 on it, and reload ({key})")
            for key, path in self.exposed_files.items()
        ]

    def warnings(self, now_s: float) -> list[Finding]:
        """Return a warning for each certificate that expires soon and each failed renewal."""
        warnings = []
        for tls in self.configured_tls:
            warnings += [
                _expiry_warning(file, certificate, now_s)
                for file, certificate in tls.first_expiries()
                if certificate.expires_s - now_s <= EXPIRY_WARNING_S
            ]
            if tls.renewal_failure:
                what = f"the changed files of {tls.setting} were not loaded, and the previous certificate stays in use"
                warnings.append(Finding.problem(what, f"correct them before the node restarts ({tls.renewal_failure})"))
        return warnings


def describe_renewal(current: LoadedTls, new: LoadedTls) -> str:
    """Say whether the files of a certificate have changed, and when it expires."""
    outcome = "unchanged" if new.files[0] == current.files[0] else "renewed"
    description = f"{new.setting} {outcome}, expires {format_time(new.files[0].certificates[0].expires_s)}"
    has_new_authority = any(file.setting == "internal_tls_ca" and file not in current.files for file in new.files)
    return f"{description}; internal_tls_ca renewed" if has_new_authority else description


def _expiry_warning(file: TlsFile, certificate: Certificate, now_s: float) -> Finding:
    left_s = certificate.expires_s - now_s
    time = format_time(certificate.expires_s)
    if left_s < 0:
        when = f"expired on {time}"
    elif left_s < DAY_S:
        when = f"expires in less than a day, on {time}"
    else:
        when = f"expires in {count_of(round(left_s / DAY_S), 'days')}, on {time}"
    name = f" {certificate.name.replace(': ', ' ')!r}" if certificate.name else ""  # a colon starts the remedy
    remedy = "replace it; the node loads the new file by itself"
    return Finding.problem(f"the certificate{name} in {file.path} ({file.setting}) {when}", remedy)
