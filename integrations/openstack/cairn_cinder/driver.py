"""A Cinder volume driver that manages volumes through Cairn's REST API and attaches them over iSCSI."""

import contextlib
from collections.abc import Iterator
from typing import Any

from cinder import context as cinder_context
from cinder import coordination, exception, objects
from cinder.volume import configuration, driver, volume_types
from oslo_config import cfg
from oslo_log import log

from cairn_client import CairnError, Client, connect, exports, ignoring, pages, unwrap, volumes
from cairn_client.generated.api.cluster import get_cluster
from cairn_client.generated.api.iscsi import list_iscsi_accounts
from cairn_client.generated.api.volumes import update_volume
from cairn_client.generated.models import NewVolume, VolumeUpdate

LOG = log.getLogger(__name__)

GIB = 1 << 30
TEMPLATE_SPEC = "cairn:template"
QOS_KEYS = {"total_iops_sec": "iops_limit", "total_bytes_sec": "bandwidth_limit"}
VOLUME_LOCK = "cairn-{volume.id}"

OPTIONS = [
    cfg.ListOpt("cairn_api_urls", default=[], help="Instances of `cairn mgmt`, such as https://10.0.0.11:2580."),
    cfg.StrOpt("cairn_api_token", default="", secret=True, help="A token with the role operator and without a tag."),
    cfg.StrOpt("cairn_api_ca_file", help="The certificates to trust instead of those of the system."),
    cfg.IntOpt("cairn_api_retries", default=5, min=0, help="How often a request is repeated after a transient error."),
]
cfg.CONF.register_opts(OPTIONS, group=configuration.SHARED_CONF_GROUP)

Connector = dict[str, Any]


class CairnDriver(driver.VolumeDriver):
    """Each Cinder volume is the Cairn volume `cinder-ID`, and has an iSCSI target while it is attached."""

    VERSION = "1.0.0"
    SUPPORTS_ACTIVE_ACTIVE = True

    _client: Client

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.configuration.append_config_values(OPTIONS)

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
            accounts = pages(lambda cursor: list_iscsi_accounts.sync(client=self._client, cursor=cursor))
            known = {account.user for account in accounts}
            if self.configuration.use_chap_auth and not (self._chap_user in known and self.configuration.chap_password):
                raise CairnError("invalid", "chap_username and chap_password must be those of a CHAP account of Cairn")

    def _update_volume_stats(self) -> None:
        with _reporting("read the capacity"):
            cluster = unwrap(get_cluster.sync(client=self._client))
        self._stats = {
            "volume_backend_name": self.configuration.safe_get("volume_backend_name") or "cairn",
            "vendor_name": "Cairn",
            "driver_version": self.VERSION,
            "storage_protocol": "iSCSI",
            "total_capacity_gb": round(cluster.allocatable_capacity / GIB, 2),
            "free_capacity_gb": round(cluster.allocatable / GIB, 2),
            "provisioned_capacity_gb": round(cluster.provisioned / GIB, 2),
            "reserved_percentage": self.configuration.safe_get("reserved_percentage"),
            "max_over_subscription_ratio": self.configuration.safe_get("max_over_subscription_ratio"),
            "thin_provisioning_support": True,
            "thick_provisioning_support": False,
            "QoS_support": True,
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
            volumes.grow(self._client, _name(volume), new_size * GIB)

    def retype(self, context: Any, volume: Any, new_type: Any, diff: Any, host: dict[str, Any]) -> bool:
        """Applies the template and the limits of the new type. Cinder calls this only within one back end."""
        settings = _settings(new_type["id"])
        # Limits that are not reset would outlive the old type. A template may set its own afterwards.
        with _reporting(f"retype {_name(volume)}"):
            for change in (dict.fromkeys(QOS_KEYS.values(), 0), settings):
                update_volume.sync(_name(volume), client=self._client, body=VolumeUpdate.from_dict(change))
        return True

    @coordination.synchronized(VOLUME_LOCK)
    def delete_volume(self, volume: Any) -> None:
        with _reporting(f"delete {_name(volume)}"):
            try:
                exports.withdraw(self._client, _name(volume))
                volumes.remove(self._client, _name(volume))
            except CairnError as error:
                if error.code not in ("in_use", "refused"):
                    raise
                LOG.warning("Cairn cannot delete %s: %s", _name(volume), error)
                raise exception.VolumeIsBusy(volume_name=volume.name) from None

    def create_snapshot(self, snapshot: Any) -> None:
        with _reporting(f"take a snapshot of {_name(snapshot.volume)}"):
            volumes.snapshot(self._client, _name(snapshot.volume), _snapshot_name(snapshot))

    def delete_snapshot(self, snapshot: Any) -> None:
        with _reporting(f"delete a snapshot of {_name(snapshot.volume)}"):
            volumes.remove_snapshot(self._client, _name(snapshot.volume), _snapshot_name(snapshot))

    def snapshot_revert_use_temp_snapshot(self) -> bool:
        """A rollback is atomic, so it needs no backup."""
        return False

    @coordination.synchronized(VOLUME_LOCK)
    def revert_to_snapshot(self, context: Any, volume: Any, snapshot: Any) -> None:
        with _reporting(f"revert {_name(volume)}"):
            exports.withdraw(self._client, _name(volume))
            volumes.roll_back(self._client, _name(volume), _snapshot_name(snapshot))
            volumes.grow(self._client, _name(volume), volume.size * GIB)

    def create_export(self, context: Any, volume: Any, connector: Connector) -> None:
        """The target is created for the first connection."""

    def ensure_export(self, context: Any, volume: Any) -> None:
        """Targets are stored in the cluster, so they survive restarts."""

    def remove_export(self, context: Any, volume: Any) -> None:
        """The target is deleted with the last connection."""

    def validate_connector(self, connector: Connector) -> None:
        if not connector.get("initiator"):
            raise exception.InvalidConnectorException(missing="initiator")

    @coordination.synchronized(VOLUME_LOCK)
    def initialize_connection(self, volume: Any, connector: Connector) -> dict[str, Any]:
        with _reporting(f"attach {_name(volume)}"):
            self._tag_instance(volume, _attachments(volume))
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
        return {"driver_volume_type": "iscsi", "data": data}

    @coordination.synchronized(VOLUME_LOCK)
    def terminate_connection(self, volume: Any, connector: Connector | None, **kwargs: Any) -> None:
        """Takes a host's access away with its last attachment. Without a connector, all hosts lose access."""
        with _reporting(f"detach {_name(volume)}"):
            if connector:
                remaining = _attachments(volume)
                ending = next((it for it in remaining if it.connector == connector), None)
                remaining = [it for it in remaining if it is not ending]
                initiator = connector.get("initiator")
                if initiator and all((it.connector or {}).get("initiator") != initiator for it in remaining):
                    exports.revoke(self._client, _name(volume), initiator)
            else:
                remaining = []
                exports.withdraw(self._client, _name(volume), force=True)
            with ignoring("not_found"):
                self._tag_instance(volume, remaining)

    @property
    def _chap_user(self) -> str | None:
        return self.configuration.chap_username if self.configuration.use_chap_auth else None

    def _tag_instance(self, volume: Any, attachments: list[Any]) -> None:
        instance = next((it.instance_uuid for it in attachments if it.instance_uuid), None)
        volumes.tag(self._client, _name(volume), {volumes.VM_TAG: instance})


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


def _attachments(volume: Any) -> list[Any]:
    """The attachments of a volume, oldest first. Those in `volume` itself were read before the lock was taken."""
    found = objects.VolumeAttachmentList.get_all_by_volume_id(cinder_context.get_admin_context(), volume.id)
    return sorted(found, key=lambda it: it.created_at)


def _new_volume(volume: Any, **source: int | str) -> NewVolume:
    tags = {"cinder.project": volume.project_id}
    return NewVolume.from_dict({"name": _name(volume), "tags": tags, **source, **_settings(volume.volume_type_id)})


def _settings(type_id: str | None) -> dict[str, int | str]:
    """The template and the back-end limits of a volume type."""
    if not type_id:
        return {}
    settings: dict[str, int | str] = {}
    if template := volume_types.get_volume_type_extra_specs(type_id).get(TEMPLATE_SPEC):
        settings["template"] = template
    qos = volume_types.get_volume_type_qos_specs(type_id)["qos_specs"]
    for key, value in qos["specs"].items() if qos and qos["consumer"] != "front-end" else ():
        if key not in QOS_KEYS:
            LOG.warning("Cairn ignores the QoS key %s; it supports %s", key, " and ".join(QOS_KEYS))
        elif str(value).isdecimal():
            settings[QOS_KEYS[key]] = int(value)
        else:
            raise exception.InvalidQoSSpecs(reason=f"{key} must be a whole number, not {value!r}")
    return settings
