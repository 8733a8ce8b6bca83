//! `snapshot send` and `snapshot receive`: files, pipes and the progress bar.

use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use anyhow::{Context as _, Result, bail};
use blocking::Unblock;
use cairn_admin::snapshot_readers::{Reader, Snapshot};
use cairn_admin::{Local, inheritance, sectors, volumes};
use indicatif::{ProgressBar, ProgressStyle};
use std::fs::File;
use std::io::IsTerminal;
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// A bar on standard error, shown only on a terminal.
pub(crate) fn progress_bar() -> ProgressBar {
    let template = "{wide_bar} {binary_bytes} of {binary_total_bytes}, {binary_bytes_per_sec}, {eta} left";
    ProgressBar::new(0).with_style(ProgressStyle::with_template(template).expect("the template is valid"))
}

fn show_on(bar: &ProgressBar) -> impl Fn(u64, u64) {
    |done, total| {
        bar.set_length(total);
        bar.set_position(done);
    }
}

pub(super) fn send(context: &Context, snapshot: &str, from: Option<&str>, path: Option<&Path>) -> Result<()> {
    if path.is_none() && std::io::stdout().is_terminal() {
        return Err(usage("the stream is binary: redirect standard output, or give --file"));
    }
    context.with_local(async |local| {
        let cluster = &local.cluster;
        let snapshot = super::finished(cluster, snapshot).await?;
        if from.is_none()
            && let Some(size) = sectors::of(cluster, snapshot.volume).await?
            && size != sectors::DEFAULT
        {
            eprintln!(
                "note: the stream does not carry the sector size; give the new volume tag.{}={size}",
                sectors::TAG
            );
        }
        // A bare name is a snapshot of the same volume.
        let base = match from.map(|from| from.strip_prefix('@').unwrap_or(from)) {
            Some(from) if from.contains('@') => Some(cluster.snapshot(from).await?),
            Some(name) => Some(cluster.snapshot_of(snapshot.volume, name).await?),
            None => None,
        };
        let create = |path| File::options().write(true).create_new(true).mode(0o600).open(path);
        let file = match path {
            Some(path) => create(path).with_context(|| format!("create {}", path.display()))?,
            None => std::io::stdout().as_fd().try_clone_to_owned()?.into(),
        };
        let bar = progress_bar();
        let mut out = Unblock::new(file);
        let read = Vec::from_iter(base.iter().chain([&snapshot]).map(|snapshot| Snapshot::OfVolume(snapshot.layer)));
        let reader = Reader::begin(local, &read).await;
        let mut sent =
            cluster.send(&snapshot, base.as_ref(), &mut out, show_on(&bar)).await.context("send the snapshot");
        reader.end().await;
        bar.finish_and_clear();
        if let Some(path) = path {
            if sent.is_ok() {
                sent = out.with_mut(|file| file.sync_all()).await.with_context(|| format!("write {}", path.display()));
            }
            if sent.is_err() {
                let _ = std::fs::remove_file(path);
            }
        }
        sent
    })
}

pub(super) fn receive(
    context: &Context,
    volume: &str,
    force: bool,
    key: Option<&str>,
    path: Option<&Path>,
) -> Result<Report> {
    let file: File = match path {
        Some(path) => File::open(path).with_context(|| format!("open {}", path.display()))?,
        None if std::io::stdin().is_terminal() => {
            return Err(usage("redirect a stream to standard input, or give --file"));
        }
        None => std::io::stdin().as_fd().try_clone_to_owned()?.into(),
    };
    context.with_local(async |local| {
        let Local { client, cluster } = local;
        let existed = volumes::check_receive(local, volume).await?;
        let options = inheritance::receive_options(local, force, key).await?;
        let bar = progress_bar();
        let received = tokio::select! {
            received = cluster.receive(volume, Unblock::new(file), options, show_on(&bar)) => Some(received),
            stop = crate::verbs::nbd::stop_signal() => stop.map(|()| None)?,
        };
        bar.finish_and_clear();
        let Some(received) = received else { bail!("interrupted") };
        let snapshot = volumes::name_holder(client, volume, received).await?;
        if !existed {
            let info = cluster.volume(&snapshot.volume.0.to_string()).await?;
            crate::verbs::volume::warn(inheritance::missed_defaults(local, &info).await?);
        }
        Ok(super::list::one((&snapshot).into()))
    })
}
