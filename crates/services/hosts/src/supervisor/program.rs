//! What each unit runs. It follows the files in `packaging/systemd`.

use crate::procedures::site::STATE_DIR;
use crate::units::{parts, unescape};
use cairn_client::cluster::config_dir;
use cairn_types::Duration;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::process::Command;

/// When a unit whose process has ended runs again.
#[derive(Clone, Copy)]
pub enum Restart {
    Never,
    OnFailure,
    Every(Duration),
}

/// The template of each unit, with the words of its command.
const PROGRAMS: [(&str, &str, Restart); 14] = [
    ("mdsd", "mds run -r", Restart::OnFailure),
    ("csd", "cs run -r", Restart::OnFailure),
    ("agent", "agent", Restart::OnFailure),
    ("mgmt", "mgmt", Restart::OnFailure),
    ("s3", "s3 serve", Restart::OnFailure),
    ("iscsi", "iscsi serve", Restart::OnFailure),
    ("nvme", "nvme serve", Restart::OnFailure),
    ("nfs", "nfs serve", Restart::OnFailure),
    ("bridge", "bridge", Restart::OnFailure),
    ("upgrade", "upgrade --helper", Restart::OnFailure),
    ("disks", "disk serve", Restart::Never),
    ("maintenance", "cluster serve", Restart::Never),
    ("send-diskinfo", "send-diskinfo", Restart::Every(Duration::from_secs(300))),
    ("backup", "backup-metadata", Restart::Every(Duration::from_secs(3600))),
];

pub struct Program {
    template: &'static str,
    instance: String,
    words: &'static str,
    pub restart: Restart,
}

impl Program {
    /// `None` for a unit that only systemd can run, or that is of another cluster.
    pub fn of_unit(name: &str, cluster: &str) -> Option<Self> {
        let (template, instance) = parts(name)?;
        let &(template, words, restart) = PROGRAMS.iter().find(|known| known.0 == template)?;
        let is_ours = instance == cluster || matches!(template, "mdsd" | "csd");
        is_ours.then(|| Self { template, instance: instance.to_owned(), words, restart })
    }

    /// `None` if it has nothing to do on this host.
    pub fn command(&self, executable: &Path, cluster: &str) -> io::Result<Option<Command>> {
        let mut command = Command::new(executable);
        command.env("CAIRN_CLUSTER", cluster).args(self.words.split(' '));
        match self.template {
            "mdsd" => command.arg(unescape(&self.instance)),
            "csd" => command.arg(unescape(&self.instance)).env("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1"),
            "send-diskinfo" if !has_smartctl() => return Ok(None),
            "backup" => {
                let dir = format!("{STATE_DIR}/backup");
                std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
                let hour = Duration::from_nanos(cairn_env_real::clock::wall_ns()).as_secs() / 3600 % 24;
                command.arg(format!("{dir}/{cluster}-{hour:02}.cairn"))
            }
            template => {
                let settings =
                    match cairn_types::text::read_file(&config_dir().join(format!("{template}-{cluster}.conf"))) {
                        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
                        read => read?,
                    };
                let arguments = settings.lines().find_map(|line| line.strip_prefix("ARGUMENTS="));
                let words = shlex::split(arguments.unwrap_or_default());
                let words = words.ok_or_else(|| io::Error::other("ARGUMENTS has a quote that is not closed"))?;
                // As systemd does, it splits the value after its quotes are gone.
                command.args(words.iter().flat_map(|word| word.split_whitespace()))
            }
        };
        Ok(Some(command))
    }
}

fn has_smartctl() -> bool {
    std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).any(|dir| dir.join("smartctl").exists())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_program_is_that_of_the_packaged_unit() {
        let units = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../packaging/systemd");
        for (template, words, restart) in PROGRAMS {
            let unit = std::fs::read_to_string(units.join(format!("cairn-{template}@.service"))).unwrap();
            assert!(unit.lines().any(|line| line.starts_with("ExecStart=") && line.contains(words)), "{template}");
            assert_eq!(unit.contains("Restart=on-failure"), matches!(restart, Restart::OnFailure), "{template}");
        }
    }
}
