//! The things whose `show`, and for some `list`, is taken from the JSON of another command.

/// Where the things are in that JSON.
#[derive(Clone, Copy, Debug)]
pub enum Place {
    /// It is their list.
    Top,
    /// Their list is this field.
    Field(&'static str),
    /// It lists their owners. The first name is the owner's field that lists them, and they get its name as the second.
    Owned(&'static str, &'static str),
    /// Each field is one, with `key` and `value`.
    Pairs,
}

/// A kind of thing.
#[derive(Debug)]
pub struct Thing {
    /// The command that has its verbs.
    pub noun: &'static str,
    /// What messages call one.
    pub label: &'static str,
    /// The command that lists them.
    pub source: &'static str,
    pub place: Place,
    /// What the usage calls the argument of `show`.
    pub argument: &'static str,
    /// The fields in which `show` looks for its argument, separated by spaces.
    pub keys: &'static str,
    /// Several may have the same key, so `show` prints a list.
    pub is_shared: bool,
    /// The titles and fields of `list`. Without any, the noun has a `list` of its own.
    pub columns: &'static [(&'static str, &'static str)],
}

const fn thing(noun: &'static str, label: &'static str, source: &'static str) -> Thing {
    Thing { noun, label, source, place: Place::Top, argument: "NAME", keys: "name", is_shared: false, columns: &[] }
}

impl Thing {
    const fn at(self, place: Place) -> Self {
        Self { place, ..self }
    }

    const fn by(self, argument: &'static str, keys: &'static str) -> Self {
        Self { argument, keys, ..self }
    }

    const fn shared(self) -> Self {
        Self { is_shared: true, ..self }
    }

    const fn listed(self, columns: &'static [(&'static str, &'static str)]) -> Self {
        Self { columns, ..self }
    }
}

pub static THINGS: &[Thing] = &[
    thing("alert", "active alert", "alert list").at(Place::Field("alerts")).by("ID", "id"),
    thing("alert channel", "channel", "alert channel list"),
    thing("backup", "backup", "backup list").by("ID", "id"),
    thing("backup policy", "backup policy", "backup policy list").by("NAME", "policy.name"),
    thing("backup target", "backup target", "backup target list"),
    thing("client", "client", "stat").at(Place::Field("clients")).by("ID", "id").listed(&[
        ("ID", "id"),
        ("HOST", "host"),
        ("LEASES", "leases"),
        ("PURPOSE", "purpose"),
    ]),
    thing("config", "parameter", "get-config").at(Place::Pairs).by("KEY", "key"),
    thing("cs", "chunk server", "stat").at(Place::Field("cs")).by("ID", "id").listed(&[
        ("ID", "id"),
        ("HOST", "host"),
        ("ADDRESS", "addr"),
        ("STATE", "state"),
        ("TIER", "tier"),
        ("USED", "used"),
        ("SIZE", "capacity"),
    ]),
    thing("damage", "lost data of", "damage list").by("NAME|ID", "name id").shared(),
    thing("disk", "disk", "disk list").by("ID|DEV|DIR", "id device repository"),
    thing("drive", "drive", "drives").by("NAME|SERIAL", "name serial").shared(),
    thing("event", "event", "get-event --count=4294967295").by("NUMBER", "number"),
    thing("export", "export", "export list").shared(),
    thing("ha", "group", "ha status").at(Place::Field("groups")),
    thing("ha config", "setting", "ha get-config").at(Place::Pairs).by("KEY", "key"),
    thing("iscsi account", "CHAP account", "iscsi account-list").by("USER", "user"),
    thing("iscsi lun", "LUN", "iscsi list").at(Place::Owned("luns", "target")).by("VOLUME", "volume").shared().listed(
        &[("TARGET", "target"), ("LUN", "lun"), ("VOLUME", "volume"), ("SIZE", "size"), ("READ-ONLY", "read_only")],
    ),
    thing("key", "key", "key list").by("NAME|ID", "name id"),
    thing("mds", "metadata server", "stat").at(Place::Field("mds")).by("ID", "id").listed(&[
        ("ID", "id"),
        ("ADDRESS", "addr"),
        ("STATE", "state"),
        ("VOTER", "voter"),
    ]),
    thing("msm user", "user", "msm user list"),
    thing("nfs export", "export", "nfs export list").by("PATH", "path"),
    thing("node", "host", "node list").at(Place::Field("nodes")).by("NAME|HOST_ID", "name host_id key").shared(),
    thing("nvme host", "host", "nvme list")
        .at(Place::Owned("hosts", "subsystem"))
        .by("NQN", "name")
        .shared()
        .listed(&[("SUBSYSTEM", "subsystem"), ("HOST", "name")]),
    thing("nvme namespace", "namespace", "nvme list")
        .at(Place::Owned("namespaces", "subsystem"))
        .by("VOLUME", "volume")
        .shared()
        .listed(&[
            ("SUBSYSTEM", "subsystem"),
            ("NSID", "id"),
            ("VOLUME", "volume"),
            ("SIZE", "size"),
            ("READ-ONLY", "read_only"),
        ]),
    thing("peer", "peer", "peer list"),
    thing("s3 key", "access key", "s3 user list").at(Place::Owned("keys", "user")).by("KEY", "access_key").listed(&[
        ("ACCESS KEY", "access_key"),
        ("USER", "user"),
        ("CREATED", "created"),
        ("EXPIRES", "expires"),
    ]),
    thing("service", "placed service", "service list").by("SERVICE", "service").shared(),
    thing("silence", "silence", "alert silences").by("ID", "id"),
    thing("token", "token", "token list").by("ID|NAME", "id name"),
    thing("user", "user", "user list"),
];
