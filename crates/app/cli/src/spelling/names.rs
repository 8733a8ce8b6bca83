//! The commands that are other commands under another name. `docs/guide/cli.md` lists them.

/// Nouns that [`crate::Verb`] does not have, with their descriptions.
pub const NOUNS: &[(&str, &str)] = &[
    ("client", "Shows and revokes the sessions of clients"),
    ("config", "Shows and sets the parameters of the cluster"),
    ("drive", "Prepares and tests physical drives, and shows their health"),
    ("event", "Shows the event log"),
    ("file", "Shows and sets the attributes of files and directories, and clones them"),
    ("ha config", "Shows and changes the settings"),
    ("iscsi account", "Manages CHAP accounts"),
    ("iscsi lun", "Manages the LUNs of targets"),
    ("license", "Shows the capabilities of the cluster, and sets its capacity quota"),
    ("metadata", "Backs up and recovers the metadata"),
    ("nvme host", "Manages the hosts that may connect to subsystems"),
    ("nvme namespace", "Manages the namespaces of subsystems"),
    ("silence", "Holds back the messages of alerts"),
];

/// A command, and its alias. The alias is the name in [`crate::Verb`], which every release knows.
pub const ALIASES: &[(&str, &str)] = &[
    ("alert channel create", "alert channel add"),
    ("backup target create", "backup target add"),
    ("backup target delete", "backup target remove"),
    ("client delete", "revoke"),
    ("config list", "get-config"),
    ("config set", "set-config"),
    ("cs create", "make-cs"),
    ("cs delete", "rm-cs"),
    ("cs replace", "replace-cs"),
    ("cs set-journal", "configure-cs"),
    ("cs salvage", "salvage-cs"),
    ("directory list", "directory quotas"),
    ("directory show", "directory info"),
    ("disk create", "disk add"),
    ("disk delete", "disk remove"),
    ("drive check-flush", "hwflush-check"),
    ("drive list", "drives"),
    ("drive prepare", "prepare-drive"),
    ("drive report", "send-diskinfo"),
    ("event list", "get-event"),
    ("file clone", "clone"),
    ("file set", "set-attr"),
    ("file show", "get-attr"),
    ("ha config list", "ha get-config"),
    ("ha config set", "ha set-config"),
    ("ha create", "ha add"),
    ("ha delete", "ha remove"),
    ("iscsi account create", "iscsi account-create"),
    ("iscsi account delete", "iscsi account-delete"),
    ("iscsi account list", "iscsi account-list"),
    ("iscsi account set", "iscsi account-set"),
    ("iscsi lun create", "iscsi lun-add"),
    ("iscsi lun delete", "iscsi lun-delete"),
    ("iscsi lun grow", "iscsi lun-grow"),
    ("kv set", "kv put"),
    ("kv show", "kv get"),
    ("license set", "load-license"),
    ("license show", "view-license"),
    ("license update", "update-license"),
    ("mds create", "make-mds"),
    ("mds delete", "rm-mds"),
    ("mds set", "configure-mds"),
    ("metadata backup", "backup-metadata"),
    ("metadata recover", "recover-metadata"),
    ("nfs export create", "nfs export add"),
    ("nfs export delete", "nfs export remove"),
    ("node auth", "auth-node"),
    ("node delete", "node remove"),
    ("nvme host create", "nvme host-add"),
    ("nvme host delete", "nvme host-remove"),
    ("nvme namespace create", "nvme ns-add"),
    ("nvme namespace delete", "nvme ns-remove"),
    ("nvme namespace grow", "nvme ns-grow"),
    ("peer create", "peer add"),
    ("peer delete", "peer remove"),
    ("policy show", "policy info"),
    ("s3 bucket set", "s3 bucket set-quota"),
    ("s3 bucket show", "s3 bucket info"),
    ("s3 key delete", "s3 key revoke"),
    ("s3 user set", "s3 user set-quota"),
    ("s3 user show", "s3 user info"),
    ("service create", "service add"),
    ("service delete", "service remove"),
    ("silence create", "alert silence"),
    ("silence delete", "alert unsilence"),
    ("silence list", "alert silences"),
    ("snapshot show", "snapshot info"),
    ("template show", "template info"),
    ("volume show", "volume info"),
];

/// One use of another command.
pub struct Shorthand {
    pub name: &'static str,
    /// The other command.
    pub command: &'static str,
    pub option: Preset,
    pub about: &'static str,
}

/// What a [`Shorthand`] changes in the arguments of its command.
#[derive(Clone, Copy)]
pub enum Preset {
    Same,
    /// This word is added.
    Implies(&'static str),
    /// The argument with this id must be given.
    Requires(&'static str),
}

const fn shorthand(name: &'static str, command: &'static str, option: Preset, about: &'static str) -> Shorthand {
    Shorthand { name, command, option, about }
}

pub const SHORTHANDS: &[Shorthand] = &[
    shorthand("directory set", "set-attr", Preset::Implies("-p"), "Sets the quota or other attributes of a directory"),
    shorthand("ha list", "ha status", Preset::Same, "Lists the nodes and resources, as `status` does"),
    shorthand("iscsi show", "iscsi list", Preset::Requires("target"), "Shows a target with its LUNs and sessions"),
    shorthand("kv create", "kv put", Preset::Implies("--revision=0"), "Sets a key that does not exist yet"),
    shorthand(
        "nfs export set",
        "nfs export add",
        Preset::Implies("--replace"),
        "Replaces the options of an export. Those that are left out return to their defaults",
    ),
    shorthand("nvme show", "nvme list", Preset::Requires("name"), "Shows a subsystem with its namespaces"),
    shorthand("replication set", "replication create", Preset::Same, "Changes a replication, as `create` does"),
    shorthand("service set", "service add", Preset::Same, "Changes the options of a service, as `create` does"),
];
