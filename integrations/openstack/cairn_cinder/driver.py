"""A Cinder volume driver that uses Cairn's REST API, and attaches volumes natively or over iSCSI or NVMe/TCP."""

import contextlib
from collections.abc import Iterator
from typing import Any

from cinder import context as cinder_context
from cinder import coordination, exception, objects
from cinder.volume import configuration, driver, volume_types, volume_utils
from oslo_config import cfg
from oslo_log import log

from cairn_client import CairnError, Client, attachments, connect, exports, ignoring, pages, subsystems, unwrap, volumes
from cairn_client.generated.api.cluster import get_cluster
from cairn_client.generated.api.iscsi import list_iscsi_accounts
from cairn_client.generated.api.snapshots import list_snapshots, list_volume_snapshots, rename_snapshot
from cairn_client.generated.api.volumes import update_volume
from cairn_client.generated.models import NewVolume, Snapshot, SnapshotName, Volume, VolumeUpdate

from .adoption import PROJECT_TAG, Obstacles, all_volumes, reference_of
from .overlaps import Overlaps, has_notes

LOG = log.getLogger(__name__)

GIB = 1 << 30
TEMPLATE_SPEC = "cairn:template"
QOS_KEYS = {"total_iops_sec": "iops_limit", "total_bytes_sec": "bandwidth_limit"}
# These go into the field `qos`.
FURTHER_QOS_KEYS = {
    "read_iops_sec": "read_iops_limit",
    "write_iops_sec": "write_iops_limit",
    "read_bytes_sec": "read_bandwidth_limit",
    "write_bytes_sec": "write_bandwidth_limit",
    "total_iops_sec_per_gb": "iops_per_gib",
    "read_iops_sec_per_gb": "read_iops_per_gib",
    "write_iops_sec_per_gb": "write_iops_per_gib",
    "total_bytes_sec_per_gb": "bandwidth_per_gib",
    "read_bytes_sec_per_gb": "read_bandwidth_per_gib",
    "write_bytes_sec_per_gb": "write_bandwidth_per_gib",
    "total_iops_sec_max": "burst_iops",
    "total_bytes_sec_max": "burst_bandwidth",
    "burst_seconds": "burst_seconds",
}
VOLUME_LOCK = "cairn-{volume.id}"
NVME = "nvme-tcp"
NATIVE = "native"
# By `cairn_protocol`: its name for the scheduler, and the field of a connector that names the host.
PROTOCOLS = {"iscsi": "iSCSI", NVME: "NVMe-TCP", NATIVE: "cairn"}
CONNECTOR_KEYS = {"iscsi": "initiator", NVME: "nqn", NATIVE: "host"}

OPTIONS = [
    cfg.ListOpt("cairn_api_urls", default=[], help="Instances of `cairn mgmt`, such as https://10.0.0.11:2580."),
    cfg.StrOpt("cairn_api_token", default="", secret=True, help="A token with the role operator and without a tag."),
    cfg.StrOpt("cairn_api_ca_file", help="The certificates to trust instead of those of the system."),
    cfg.IntOpt("cairn_api_retries", default=5, min=0, help="How often a request is repeated after a transient error."),
    cfg.StrOpt("cairn_protocol", default="iscsi", choices=list(PROTOCOLS), help="How hosts attach volumes."),
    cfg.StrOpt("cairn_project", help="The Cairn project that a volume joins when it is attached natively."),
]
cfg.CONF.register_opts(OPTIONS, group=configuration.SHARED_CONF_GROUP)

Connector = dict[str, Any]
Entry = dict[str, Any]


class CairnDriver(driver.VolumeDriver):
    """Each Cinder volume is the Cairn volume `cinder-ID`, and has a target, subsystem or device while attached."""

    VERSION = "1.2.0"
    SUPPORTS_ACTIVE_ACTIVE = True

    _client: Client

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.configuration.append_config_values(OPTIONS)
        # The volumes that have notes about overlapping calls, by id.
        self._unsettled: dict[str, Any] = {}

    @staticmethod
    def get_driver_options() -> list[Any]:
        return OPTIONS

    def do_setup(self, context: Any) -> None:
        conf = self.configuration
        with _reporting("read the configuration"):
            self._client = connect(
                conf.cairn_api_urls,
                conf.cairn_api_token,
                ca_file=conf.cairn_api_ca_file,
                retries=conf.cairn_api_retries,
            )

    def check_for_setup_error(self) -> None:
        with _reporting("check the configuration"):
            if self._uses_nvme and self.configuration.use_chap_auth:
                raise CairnError(
                    "invalid", "os-brick has no NVMe/TCP secret; switch use_chap_auth off for this back end"
                )
            accounts = pages(lambda cursor: list_iscsi_accounts.sync(client=self._client, cursor=cursor))
            known = {account.user for account in accounts}
            if self.configuration.use_chap_auth and not (self._chap_user in known and self.configuration.chap_password):
                raise CairnError("invalid", "chap_username and chap_password must be those of a CHAP account of Cairn")

    def _update_volume_stats(self) -> None:
        with _reporting("read the capacity"):
            cluster = unwrap(get_cluster.sync(client=self._client))
        for volume in list(self._unsettled.values()):
            try:
                self._revisit(volume)
            except CairnError as error:
                LOG.warning("Cairn cannot check which hosts still use %s: %s", _name(volume), error)
        # Volumes in the trash cannot grow. If they counted, deleting one would make no room for the scheduler.
        provisioned = cluster.provisioned_listed if isinstance(cluster.provisioned_listed, int) else cluster.provisioned
        self._stats = {
            "volume_backend_name": self.configuration.safe_get("volume_backend_name") or "cairn",
            "vendor_name": "Cairn",
            "driver_version": self.VERSION,
            "storage_protocol": PROTOCOLS[self.configuration.cairn_protocol],
            "total_capacity_gb": round(cluster.allocatable_capacity / GIB, 2),
            "free_capacity_gb": round(cluster.allocatable / GIB, 2),
            "provisioned_capacity_gb": round(provisioned / GIB, 2),
            "reserved_percentage": self.configuration.safe_get("reserved_percentage"),
            "max_over_subscription_ratio": self.configuration.safe_get("max_over_subscription_ratio"),
            "thin_provisioning_support": True,
            "thick_provisioning_support": False,
            "QoS_support": True,
            "consistent_group_snapshot_enabled": True,
            "multiattach": True,
            "online_extend_support": True,
            "shared_targets": False,
            "sparse_copy_volume": True,
        }

    def create_volume(self, volume: Any) -> None:
        with _reporting(f"create {_name(volume)}"):
            volumes.create(self._client, _new_volume(volume, size=volume.size * GIB))

    def create_volume_from_snapshot(self, volume: Any, snapshot: Any) -> None:
        source = f"{_name(snapshot.volume)}@{_snapshot_name(snapshot)}"
        with _reporting(f"clone {source}"):
            volumes.create(self._client, _new_volume(volume, snapshot=source))
            volumes.grow(self._client, _name(volume), volume.size * GIB)

    def create_cloned_volume(self, volume: Any, src_vref: Any) -> None:
        with _reporting(f"clone {_name(src_vref)}"):
            volumes.clone(self._client, _name(src_vref), _new_volume(volume))
            volumes.grow(self._client, _name(volume), volume.size * GIB)

    def extend_volume(self, volume: Any, new_size: int) -> None:
        with _reporting(f"extend {_name(volume)}"):
            attachments.grow(self._client, _name(volume), new_size * GIB)

    def retype(self, context: Any, volume: Any, new_type: Any, diff: Any, host: dict[str, Any]) -> bool:
        """Applies the template and the limits of the new type. Cinder calls this only within one back end."""
        settings = _settings(new_type["id"])
        # Limits that are not reset would outlive the old type. A template may set its own afterwards.
        with _reporting(f"retype {_name(volume)}"):
            reset: dict[str, Any] = dict.fromkeys(QOS_KEYS.values(), 0)
            present = volumes.get(self._client, _name(volume)).to_dict().get("qos", {})
            if limits := present.keys() & FURTHER_QOS_KEYS.values():
                reset["qos"] = dict.fromkeys(limits, 0)
            for change in (reset, settings):
                self._update(_name(volume), change)
        return True

    @coordination.synchronized(VOLUME_LOCK)
    def delete_volume(self, volume: Any) -> None:
        with _reporting(f"delete {_name(volume)}"):
            try:
                self._withdraw_unused(volume)
                volumes.remove(self._client, _name(volume))
            except CairnError as error:
                if error.code not in ("in_use", "refused"):
                    raise
                LOG.warning("Cairn cannot delete %s: %s", _name(volume), error)
                raise exception.VolumeIsBusy(volume_name=volume.name) from None

    def accept_transfer(self, context: Any, volume: Any, new_user: str, new_project: str) -> None:
        with _reporting(f"transfer {_name(volume)}"):
            volumes.tag(self._client, _name(volume), {PROJECT_TAG: new_project})

    def update_provider_info(self, cinder_volumes: list[Any], snapshots: list[Any]) -> tuple[None, None]:
        """Corrects the project's tag at the start, because a transfer can fail in Cinder after the tag has changed."""
        by_name = {_name(volume): volume for volume in cinder_volumes}
        projects = {_name(it): it.project_id for it in cinder_volumes}
        try:
            for found in all_volumes(self._client) if projects else ():
                if found.name in by_name and has_notes(found.tags.to_dict()):
                    self._unsettled[by_name[found.name].id] = by_name[found.name]
                if found.name in projects and found.tags.to_dict().get(PROJECT_TAG) != projects[found.name]:
                    volumes.tag(self._client, found.name, {PROJECT_TAG: projects[found.name]})
        except CairnError as error:
            LOG.warning("Cairn cannot correct the tags %s: %s", PROJECT_TAG, error)
        return None, None

    def get_manageable_volumes(self, cinder_volumes: list[Any], *page: Any) -> list[Entry]:
        """Leaves out the volumes of other installations and back ends: those that have the tag, but no row here."""
        ids = {_name(it): it.id for it in cinder_volumes}
        with _reporting("list the volumes"):
            obstacles = Obstacles(self._client)
            entries = [
                _entry(it.name, it.size, ids.get(it.name), obstacles.of(it))
                for it in all_volumes(self._client)
                if it.name in ids or PROJECT_TAG not in it.tags.to_dict()
            ]
        return list(volume_utils.paginate_entries_list(entries, *page))

    def manage_existing_get_size(self, volume: Any, existing_ref: Any) -> int:
        with _reporting("look up the volume"):
            return _whole_gib(self._unmanaged(existing_ref).size)

    @coordination.synchronized("cairn-manage")
    def manage_existing(self, volume: Any, existing_ref: Any) -> None:
        """Renames the volume, applies its type, and grows it to whole GiB."""
        with _reporting("manage the volume"):
            found = self._unmanaged(existing_ref)
            change = {"name": _name(volume), "tags": {PROJECT_TAG: volume.project_id}}
            try:
                self._update(found.name, change | _settings(volume.volume_type_id))
                volumes.grow(self._client, _name(volume), _whole_gib(found.size) * GIB)
            except CairnError:
                with ignoring("not_found"):
                    self._update(_name(volume), {"name": found.name, "tags": {PROJECT_TAG: None}})
                raise

    @coordination.synchronized(VOLUME_LOCK)
    def unmanage(self, volume: Any) -> None:
        """The volume keeps its name and its data."""
        with _reporting(f"unmanage {_name(volume)}"), ignoring("not_found"):
            self._withdraw_unused(volume)
            volumes.tag(self._client, _name(volume), {PROJECT_TAG: None, volumes.VM_TAG: None})

    def get_manageable_snapshots(self, cinder_snapshots: list[Any], *page: Any) -> list[Entry]:
        ids = {_snapshot_name(it): it.id for it in cinder_snapshots}
        back_end = {"cluster_name": self.cluster_name} if self.cluster_name else {"host": self.host}
        managed = set(map(_name, objects.VolumeList.get_all(cinder_context.get_admin_context(), filters=back_end)))
        with _reporting("list the snapshots"):
            found = pages(lambda cursor: list_snapshots.sync(client=self._client, cursor=cursor))
            entries = [
                _entry(it.name, it.size, ids.get(it.name), None) | {"source_reference": {"source-name": it.volume}}
                for it in found
                if it.volume in managed
            ]
        return list(volume_utils.paginate_entries_list(entries, *page))

    def manage_existing_snapshot_get_size(self, snapshot: Any, existing_ref: Any) -> int:
        with _reporting("look up the snapshot"):
            return _whole_gib(self._unmanaged_snapshot(snapshot.volume, existing_ref).size)

    @coordination.synchronized("cairn-manage")
    def manage_existing_snapshot(self, snapshot: Any, existing_ref: Any) -> None:
        with _reporting("manage the snapshot"):
            found, new = (
                self._unmanaged_snapshot(snapshot.volume, existing_ref),
                SnapshotName(name=_snapshot_name(snapshot)),
            )
            rename_snapshot.sync(found.volume, found.name, client=self._client, body=new)

    def unmanage_snapshot(self, snapshot: Any) -> None:
        """The snapshot keeps its name, and is deleted with its volume."""

    def create_snapshot(self, snapshot: Any) -> None:
        with _reporting(f"take a snapshot of {_name(snapshot.volume)}"):
            volumes.snapshot(self._client, _name(snapshot.volume), _snapshot_name(snapshot))

    def delete_snapshot(self, snapshot: Any) -> None:
        with _reporting(f"delete a snapshot of {_name(snapshot.volume)}"):
            volumes.remove_snapshot(self._client, _name(snapshot.volume), _snapshot_name(snapshot))

    def create_group_snapshot(self, context: Any, group_snapshot: Any, snapshots: list[Any]) -> tuple[None, None]:
        """Takes all snapshots at one instant. A group exists only in Cinder, whose generic code does the rest."""
        members = [_name(snapshot.volume) for snapshot in snapshots]
        with _reporting("take a group snapshot"), volumes.group_snapshot(self._client, members) as temporary:
            for snapshot in snapshots:
                new = SnapshotName(name=_snapshot_name(snapshot))
                rename_snapshot.sync(_name(snapshot.volume), temporary, client=self._client, body=new)
        return None, None

    def snapshot_revert_use_temp_snapshot(self) -> bool:
        """A rollback is atomic, so it needs no backup."""
        return False

    @coordination.synchronized(VOLUME_LOCK)
    def revert_to_snapshot(self, context: Any, volume: Any, snapshot: Any) -> None:
        with _reporting(f"revert {_name(volume)}"):
            self._withdraw_unused(volume)
            volumes.roll_back(self._client, _name(volume), _snapshot_name(snapshot))
            volumes.grow(self._client, _name(volume), volume.size * GIB)

    def create_export(self, context: Any, volume: Any, connector: Connector) -> None:
        """The target is created for the first connection."""

    def ensure_export(self, context: Any, volume: Any) -> None:
        """Targets are stored in the cluster, so they survive restarts."""

    def remove_export(self, context: Any, volume: Any) -> None:
        """The target is deleted with the last connection."""

    def validate_connector(self, connector: Connector) -> None:
        key = CONNECTOR_KEYS[self.configuration.cairn_protocol]
        if not connector.get(key):
            raise exception.InvalidConnectorException(missing=key)

    @coordination.synchronized(VOLUME_LOCK)
    def initialize_connection(self, volume: Any, connector: Connector) -> dict[str, Any]:
        self.validate_connector(connector)
        with _reporting(f"attach {_name(volume)}"):
            overlaps = self._overlaps(volume)
            host = connector[CONNECTOR_KEYS[self.configuration.cairn_protocol]]
            overlaps.attach(connector, host, lambda: self._admitted_hosts(volume))
            self._settle(volume, overlaps)
            if self.configuration.cairn_protocol == NATIVE:
                return self._connect_native(volume, host)
            return self._connect_nvme(volume, connector) if self._uses_nvme else self._connect_iscsi(volume, connector)

    def _admitted_hosts(self, volume: Any) -> list[str]:
        if self.configuration.cairn_protocol == NATIVE:
            return attachments.hosts(self._client, _name(volume))
        if not self._uses_nvme:
            return exports.initiators(self._client, _name(volume))
        subsystem = subsystems.find(self._client, _name(volume))
        return subsystem.hosts if subsystem else []

    def _connect_native(self, volume: Any, host: str) -> dict[str, Any]:
        project = self.configuration.cairn_project
        path = attachments.grant(self._client, _name(volume), host, shared=bool(volume.multiattach), project=project)
        return {"driver_volume_type": "local", "data": {"volume_id": volume.id, "device_path": path, "discard": True}}

    def _connect_nvme(self, volume: Any, connector: Connector) -> dict[str, Any]:
        export = subsystems.grant(self._client, _name(volume), connector["nqn"])
        data = {
            "volume_id": volume.id,
            "target_nqn": export.nqn,
            "host_nqn": connector["nqn"],
            "portals": [[address, port, "tcp"] for address, port in export.portals],
            # The subsystem has no other namespace. os-brick compares this with the text in sysfs.
            "ns_id": str(subsystems.NAMESPACE),
            "vol_uuid": None,
            "discard": True,
        }
        return {"driver_volume_type": "nvmeof", "data": data}

    def _connect_iscsi(self, volume: Any, connector: Connector) -> dict[str, Any]:
        export = exports.grant(self._client, _name(volume), connector["initiator"], self._chap_user)
        data = {
            "volume_id": volume.id,
            "target_discovered": False,
            "target_portal": export.portals[0],
            "target_iqn": export.iqn,
            "target_lun": exports.LUN,
            "target_portals": export.portals,
            "target_iqns": [export.iqn] * len(export.portals),
            "target_luns": [exports.LUN] * len(export.portals),
            "discard": True,
        }
        if self._chap_user:
            data.update(auth_method="CHAP", auth_username=self._chap_user)
            data.update(auth_password=self.configuration.chap_password)
        elif account := exports.generated_account(self._client, _name(volume)):
            data.update(auth_method="CHAP", auth_username=account[0], auth_password=account[1])
        return {"driver_volume_type": "iscsi", "data": data}

    @coordination.synchronized(VOLUME_LOCK)
    def terminate_connection(self, volume: Any, connector: Connector | None, **kwargs: Any) -> None:
        """Takes a host's access away with its last attachment. Without a connector, all hosts lose access."""
        with _reporting(f"detach {_name(volume)}"):
            overlaps = self._overlaps(volume)
            if connector:
                overlaps.detach(connector)
            else:
                exports.withdraw(self._client, _name(volume), force=True)
                subsystems.withdraw(self._client, _name(volume))
                attachments.withdraw(self._client, _name(volume))
                overlaps.forget()
            self._settle(volume, overlaps)

    def _overlaps(self, volume: Any) -> Overlaps:
        found = volumes.find(self._client, _name(volume))
        return Overlaps(_attachments(volume), found.tags.to_dict() if found else {})

    @coordination.synchronized(VOLUME_LOCK)
    def _revisit(self, volume: Any) -> None:
        self._settle_if_outdated(volume)

    def _settle_if_outdated(self, volume: Any) -> None:
        overlaps = self._overlaps(volume)
        if overlaps.tag_changes():
            self._settle(volume, overlaps)
        elif not overlaps.tags():
            self._unsettled.pop(volume.id, None)

    def _settle(self, volume: Any, overlaps: Overlaps) -> None:
        """Takes the access of the released hosts away, and stores the notes and the instance."""
        name = _name(volume)
        if overlaps.has_released_hosts:
            # An attachment may be from before a change of `cairn_protocol`.
            for initiator in filter(overlaps.is_released, exports.initiators(self._client, name)):
                exports.revoke(self._client, name, initiator)
            subsystem = subsystems.find(self._client, name)
            for nqn in filter(overlaps.is_released, subsystem.hosts if subsystem else []):
                subsystems.revoke(self._client, name, nqn)
            for host in filter(overlaps.is_released, attachments.hosts(self._client, name)):
                attachments.revoke(self._client, name, host)
        instance = next((row.instance_uuid for row in overlaps.live_rows if row.instance_uuid), None)
        with ignoring("not_found"):
            volumes.tag(self._client, name, {volumes.VM_TAG: instance, **overlaps.tag_changes()})
        if overlaps.tags():
            self._unsettled[volume.id] = volume

    @property
    def _chap_user(self) -> str | None:
        return self.configuration.chap_username if self.configuration.use_chap_auth else None

    @property
    def _uses_nvme(self) -> bool:
        return bool(self.configuration.cairn_protocol == NVME)

    def _withdraw_unused(self, volume: Any) -> None:
        """Deletes a target that is left over. Cairn does not tell whether the hosts of a subsystem are connected."""
        self._settle_if_outdated(volume)
        name = _name(volume)
        if hosts := ", ".join(attachments.hosts(self._client, name)):
            raise CairnError("in_use", f"it is attached to {hosts}; detach it by force if Cinder has lost track")
        if subsystem := subsystems.find(self._client, name):
            if subsystem.running:
                hosts = ", ".join(subsystem.hosts)
                raise CairnError("in_use", f"it is exported to {hosts}; detach it by force if Cinder has lost track")
            subsystems.withdraw(self._client, name)
        exports.withdraw(self._client, name)

    def _update(self, name: str, change: dict[str, Any]) -> None:
        update_volume.sync(name, client=self._client, body=VolumeUpdate.from_dict(change))

    def _unmanaged(self, existing_ref: Any) -> Volume:
        found = volumes.find(self._client, _reference(existing_ref))
        reason = Obstacles(self._client).of(found) if found else "Cairn has no such volume"
        if reason or not found:
            raise exception.ManageExistingInvalidReference(existing_ref=existing_ref, reason=reason)
        return found

    def _unmanaged_snapshot(self, volume: Any, existing_ref: Any) -> Snapshot:
        wanted, name = _reference(existing_ref), _name(volume)
        snapshots = pages(lambda cursor: list_volume_snapshots.sync(name, client=self._client, cursor=cursor))
        by_id = "source-id" in existing_ref
        found = next((it for it in snapshots if wanted == (str(it.id) if by_id else it.name)), None)
        managed = objects.SnapshotList.get_all_for_volume(cinder_context.get_admin_context(), volume.id)
        if not found or found.name in map(_snapshot_name, managed):
            reason = "Cinder manages it already" if found else f"the volume {name} has no such snapshot"
            raise exception.ManageExistingInvalidReference(existing_ref=existing_ref, reason=reason)
        return Snapshot.from_dict(found.to_dict())


@contextlib.contextmanager
def _reporting(action: str) -> Iterator[None]:
    try:
        yield
    except CairnError as error:
        raise exception.VolumeBackendAPIException(data=f"Cairn cannot {action}: {error}") from None


def _name(volume: Any) -> str:
    return f"cinder-{volume.name_id}"


def _snapshot_name(snapshot: Any) -> str:
    return f"snapshot-{snapshot.id}"


def _whole_gib(size: int) -> int:
    return -(-size // GIB)


def _reference(existing_ref: Any) -> str:
    if reference := reference_of(existing_ref):
        return reference
    reason = "give either source-name or source-id"
    raise exception.ManageExistingInvalidReference(existing_ref=existing_ref, reason=reason)


def _entry(name: str, size: int, cinder_id: str | None, obstacle: str | None) -> Entry:
    """Describes a volume or a snapshot for Cinder's lists of what it could manage."""
    reason = "already managed" if cinder_id else obstacle
    return {
        "reference": {"source-name": name},
        "size": _whole_gib(size),
        "safe_to_manage": not reason,
        "reason_not_safe": reason,
        "cinder_id": cinder_id,
        "extra_info": None,
    }


def _attachments(volume: Any) -> list[Any]:
    """The attachments of a volume, oldest first. Those in `volume` itself were read before the lock was taken."""
    found = objects.VolumeAttachmentList.get_all_by_volume_id(cinder_context.get_admin_context(), volume.id)
    return sorted(found, key=lambda it: it.created_at)


def _new_volume(volume: Any, **source: int | str) -> NewVolume:
    tags = {PROJECT_TAG: volume.project_id}
    return NewVolume.from_dict({"name": _name(volume), "tags": tags, **source, **_settings(volume.volume_type_id)})


def _settings(type_id: str | None) -> dict[str, Any]:
    """The template and the back-end limits of a volume type."""
    if not type_id:
        return {}
    settings: dict[str, Any] = {}
    if template := volume_types.get_volume_type_extra_specs(type_id).get(TEMPLATE_SPEC):
        settings["template"] = template
    qos = volume_types.get_volume_type_qos_specs(type_id)["qos_specs"]
    for key, value in qos["specs"].items() if qos and qos["consumer"] != "front-end" else ():
        if key not in QOS_KEYS | FURTHER_QOS_KEYS:
            LOG.warning("Cairn ignores the QoS key %s; it supports %s", key, ", ".join(QOS_KEYS | FURTHER_QOS_KEYS))
        elif str(value).isdecimal() and key in FURTHER_QOS_KEYS:
            settings.setdefault("qos", {})[FURTHER_QOS_KEYS[key]] = int(value)
        elif str(value).isdecimal():
            settings[QOS_KEYS[key]] = int(value)
        else:
            raise exception.InvalidQoSSpecs(reason=f"{key} must be a whole number, not {value!r}")
    return settings
