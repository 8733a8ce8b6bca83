//! The steps from the present state of a disk to a chunk server that is in service.

use super::{Consent, NewStore, Planner, Step, Steps, View, root_warning};
use crate::disks::{self, Content, Disk, Use};
use crate::units::{self, Units};
use crate::{Result, network, refuse, removal};
use cairn_macros::boxed;
use cairn_types::CsId;
use cairn_types::text::shell_quote;
use cairn_wire::mds::{CsInfo, CsState};
use std::path::{Path, PathBuf};

/// A disk, what is to be done with it, and for which server.
pub(super) struct Job {
    pub disk: Disk,
    pub usage: Use,
    /// The server whose tier and location the new one gets.
    pub model: Option<CsInfo>,
    /// The new store takes the id of `model`, which is dropped for that.
    pub replaces: bool,
    /// The tier without a model.
    pub tier: u8,
}

impl Planner {
    /// Plans a disk of a cluster that does not exist yet.
    pub fn plan_first_disk(&self, disk: Disk, tier: u8) -> Result<Steps> {
        let usage = disk.judge_alone(self.options.force)?;
        let mut plan = Steps::default();
        let Use::Format(erased) = usage.clone() else { unreachable!("without a cluster, no server is kept") };
        self.plan_store(&mut plan, Job { disk, usage, model: None, replaces: false, tier }, erased);
        Ok(plan)
    }

    /// Plans new disks. One that is where a missing disk was takes over its server, and so does one on a host that was
    /// installed again, whose earlier ids are `predecessors`.
    #[boxed]
    pub async fn plan_disks(
        &self,
        view: &View<'_>,
        disks: Vec<Disk>,
        tier: u8,
        predecessors: &[String],
    ) -> Result<Steps> {
        let own = view.host.to_string();
        let mut plan = Steps::default();
        let mut usages = Vec::new();
        let hosts = view.inventory.hosts.iter().filter(|host| host.id == own || predecessors.contains(&host.id));
        let mut others: Vec<&CsInfo> = hosts.flat_map(|host| &host.chunk_servers).collect();
        for disk in &disks {
            usages.push(self.judge(view.local, disk, view.inventory).await?);
        }
        let is_named = |cs: &CsInfo| {
            usages.iter().any(|usage| matches!(usage, Use::Keep(Some(it)) | Use::Orphan(it, _) if it.cs == cs.cs))
        };
        others.retain(|cs| !is_named(cs));
        for (disk, usage) in disks.into_iter().zip(usages) {
            // An interrupted replacement has made a store for it.
            let was_meant = |cs: &CsInfo| matches!(&disk.content, Content::Server(it) if it.cs == Some(cs.cs));
            let is_vacant = |cs: &CsInfo| disks::is_absent(cs) || (was_meant(cs) && !cs.state.serves());
            let vacancy = |fits: &dyn Fn(&CsInfo) -> bool| others.iter().position(|cs| fits(cs) && is_vacant(cs));
            let found = vacancy(&|cs| disk.has_place_of(cs) || was_meant(cs))
                .or_else(|| vacancy(&|cs| cs.location.host != view.host))
                .filter(|_| matches!(usage, Use::Format(_)));
            let model = match found {
                Some(index) if view.lost_with(others[index]).await?.is_empty() => Some(others.remove(index).clone()),
                _ => None,
            };
            self.plan_disk(view, &mut plan, Job { disk, usage, replaces: model.is_some(), model, tier }).await?;
        }
        for cs in others.iter().filter(|cs| !cs.state.serves()) {
            plan.note(format!(
                "{} in {} stays down; name its disk in `cairn disk create`, or run `cairn disk delete {}`",
                cs.cs, cs.repository, cs.cs.0
            ));
        }
        Ok(plan)
    }

    pub(super) async fn plan_disk(&self, view: &View<'_>, plan: &mut Steps, job: Job) -> Result<()> {
        let path = job.disk.path.display().to_string();
        let dir = job.disk.directory.clone();
        match job.usage.clone() {
            Use::Format(erased) => self.plan_store(plan, job, erased),
            Use::Keep(server) => self.plan_kept(plan, &job.disk, server)?,
            Use::Orphan(server, store) if self.options.keep_data => {
                let text = format!("keep the store of {} on {path}, and give it a new directory", server.cs);
                let port = self.port(Some(&server));
                plan.step(text, Step::Adopt { disk: Box::new(job.disk), server: Box::new(server), store, port });
                self.plan_start(plan, dir);
            }
            Use::Orphan(server, _) => {
                if let Some(lost) = view.lost_with(&server).await?.first() {
                    return refuse(format!(
                        "{path} holds the store of {}, whose directory is lost, and data that is nowhere else in reach \
                         ({lost}); if that server had no journal, --keep-data keeps the store",
                        server.cs
                    ));
                }
                plan.note(format!(
                    "{path} is rebuilt from the other replicas; without a journal, --keep-data spares that"
                ));
                let erased = Some(format!("the old store of {}", server.cs));
                self.plan_store(plan, Job { model: Some(server), replaces: true, ..job }, erased);
            }
        }
        Ok(())
    }

    fn plan_kept(&self, plan: &mut Steps, disk: &Disk, server: Option<CsInfo>) -> Result<()> {
        let dir = disk.directory.clone();
        let path = disk.path.display();
        let name = Units::of_directory("csd", &dir);
        let is_enabled = self.units.is_none() || self.listed.iter().any(|it| it.name == name && it.is_enabled);
        match &server {
            Some(cs) if cs.draining => plan.note(format!(
                "{0} on {path} is being removed; `cairn cs delete {1} --cancel` keeps it",
                cs.cs, cs.cs.0
            )),
            Some(cs) if cs.state.serves() && is_enabled => plan.note(format!("{path} is in service as {}", cs.cs)),
            Some(CsInfo { cs, state: CsState::Failed, .. }) if is_enabled => {
                return refuse(format!("{path} is the disk of {cs}, which has failed; see `cairn explain {}`", cs.0));
            }
            _ => plan.note(format!("{path} keeps its chunk server and its data")),
        }
        if server.as_ref().is_some_and(|cs| cs.state.serves()) && is_enabled {
            return Ok(());
        }
        // Options that cannot be read make that step fail, which says how to repair them.
        if units::listen_address(&dir).is_none_or(|addr| !network::is_own(addr.ip())) {
            let address = self.ip().map_or("the present address of this host".to_owned(), |ip| ip.to_string());
            plan.step(format!("let the server on {path} listen on {address}"), Step::Readdress(dir.clone()));
        }
        if let Some(moved) = server.filter(|cs| Path::new(&cs.repository) != dir) {
            self.plan_disable(plan, moved.repository.as_ref(), Some(moved.cs));
        }
        self.plan_start(plan, dir);
        Ok(())
    }

    fn plan_store(&self, plan: &mut Steps, job: Job, erased: Option<String>) {
        let Job { disk, usage, model, replaces, tier } = job;
        let path = disk.path.display().to_string();
        let old_dir = disk.directory.clone();
        let has_old_directory = old_dir.join("cs.conf").exists();
        let dir =
            if disk.is_raw && has_old_directory { disks::new_directory(&self.state_dir) } else { old_dir.clone() };
        let replaced = model.clone().filter(|_| replaces);
        if disk.would_fill_root() {
            plan.warnings.push(root_warning(&disk.path, self.options.size));
            // The disk of the server that would be replaced may only be unmounted.
            plan.ask(if replaces { Consent::Needed } else { Consent::Wanted });
        }
        self.plan_disable(plan, &old_dir, None);
        if let Some(old) = replaced.as_ref().filter(|old| Path::new(&old.repository) != old_dir) {
            self.plan_disable(plan, old.repository.as_ref(), Some(old.cs));
        }
        if model.as_ref().is_some_and(|old| Path::new(&old.repository).join("journal").is_symlink()) {
            plan.note(format!(
                "the new server has no journal; add one with `cairn cs set-journal -r {}`",
                dir.display()
            ));
        }
        if erased.is_some() || replaces {
            plan.ask(Consent::Wanted);
        }
        let is_orphan = matches!(usage, Use::Orphan(..));
        let erases_data = erased.is_some() && (is_orphan || !disk.is_unused());
        if erases_data && !self.options.force {
            plan.ask(Consent::Needed);
        }
        // The cluster checks at the drop that no data is lost, so the server's own store must outlast it.
        let is_own_store =
            |old: &&CsInfo| is_orphan || matches!(&disk.content, Content::Server(found) if found.cs == Some(old.cs));
        if let Some(cs) = replaced.as_ref().filter(is_own_store).map(|old| old.cs) {
            let text = format!("drop {cs}, unless data would be lost with it");
            plan.step(text, Step::Remove(removal::Step::Drop { cs, lose_data: false }));
        }
        let port = self.port(replaced.as_ref());
        let directory = dir.clone();
        let erases = erased.is_some();
        let erasing = erased.as_ref().map(|what| format!(", erasing {what}")).unwrap_or_default();
        plan.erases = erased.or_else(|| disk.is_raw.then(|| "whatever data it has".to_owned()));
        let new = NewStore { disk, directory, port, model, replaces, tier, erases, has_old_directory };
        plan.step(format!("create a chunk server on {path}{erasing}"), Step::Create(Box::new(new)));
        if let Some(old) = replaced {
            let text = format!("give {} this disk in place of its old one; its replicas are rebuilt", old.cs);
            plan.step(text, Step::Replace(old.cs, dir.clone()));
        }
        self.plan_start(plan, dir);
    }

    /// Plans to disable the unit of a directory, if it has one. With `cs`, not if another server has the directory.
    fn plan_disable(&self, plan: &mut Steps, dir: &Path, cs: Option<CsId>) {
        let name = Units::of_directory("csd", dir);
        if let Some(units) = self.units.as_ref().filter(|_| self.listed.iter().any(|unit| unit.name == name)) {
            plan.step(format!("stop and disable {name}"), Step::Disable(units.clone(), dir.to_owned(), cs));
        }
    }

    fn plan_start(&self, plan: &mut Steps, dir: PathBuf) {
        if self.units.is_none() {
            let command = format!("cairn cs run -r {}", shell_quote(&dir));
            plan.note(format!("run the server with: {command}"));
            plan.start_command = Some(command);
            return;
        }
        let name = Units::of_directory("csd", &dir);
        plan.step(format!("enable and start {name}, and wait until it is in service"), Step::Start(dir));
    }
}
