//! `volume import` and `volume export`: files, pipes and progress.

use super::settings::NewVolumeArgs;
use super::show;
use crate::confirm;
use crate::context::Context;
use crate::exit::{coded, usage};
use crate::quote::escape;
use crate::report::Report;
use crate::verbs::{arrival, nbd::stop_signal, placement};
use anyhow::{Context as _, Result, bail};
use cairn_admin::Code;
use cairn_admin::images::{self, Format, Import, Input, Output, Progress, Snapshot, Subject};
use cairn_command::facts::Mark;
use cairn_env_real::{clock, runtime};
use cairn_layers::admin::Target;
use cairn_types::{Duration, InodeId, Instant, format_size};
use clap::{Args, ValueEnum};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde_json::json;
use std::cell::Cell;
use std::fs::File;
use std::io::IsTerminal;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

/// The time between two lines of `--progress`.
const LINE_PERIOD: Duration = Duration::from_secs(1);
/// Extensions that promise what an export does not write.
const OTHER_EXTENSIONS: [&str; 13] =
    ["vmdk", "vhd", "vhdx", "vdi", "qed", "qcow", "ova", "gz", "xz", "zst", "bz2", "zip", "tar"];

#[derive(Clone, Copy, Debug, ValueEnum)]
enum FormatArg {
    Raw,
    Qcow2,
}

impl From<FormatArg> for Format {
    fn from(format: FormatArg) -> Self {
        match format {
            FormatArg::Raw => Self::Raw,
            FormatArg::Qcow2 => Self::Qcow2,
        }
    }
}

/// The arguments of `volume import`.
#[derive(Args, Debug)]
pub struct ImportArgs {
    /// The image: a file, a block device, - for standard input, or a read-only export such as nbd://HOST/NAME.
    file: PathBuf,
    /// Name of the new volume.
    name: String,
    /// Format of the image. By default it is detected. Give `raw` for a disk to which a guest has written.
    #[arg(long, value_enum)]
    format: Option<FormatArg>,
    /// Fails unless the input has exactly this size, so that a pipe which ends early is noticed.
    #[arg(long, value_name = "SIZE", value_parser = crate::size)]
    input_size: Option<u64>,
    /// Imports it although it is in use, or cannot be a whole disk by its length or its partition table.
    #[arg(long)]
    force: bool,
    /// Prints the progress every second, also when standard error is not a terminal.
    #[arg(long)]
    progress: bool,
    /// For an NBD export: returns only when all has arrived. The volume is usable meanwhile.
    #[arg(long)]
    wait: bool,
    /// For an NBD export: most bytes per second of the copy, such as 100M.
    #[arg(long, value_name = "SIZE", value_parser = crate::units::rate)]
    copy_limit: Option<u64>,
    /// Encrypts the volume with this key, or with `none` does not. Default: the key of the root directory.
    #[arg(long, value_name = "KEY")]
    encrypt: Option<String>,
    #[command(flatten)]
    settings: NewVolumeArgs,
}

/// The arguments of `volume export`.
#[derive(Args, Debug)]
pub struct ExportArgs {
    /// The volume, which may be in use, or a snapshot.
    #[arg(value_name = "VOLUME[@SNAPSHOT]", add = Mark::Volume)]
    name: String,
    #[command(flatten)]
    output: OutputArgs,
}

/// Where an image is written to.
#[derive(Args, Debug)]
pub struct OutputArgs {
    /// The image: a file, a block device, or - for standard output.
    pub file: PathBuf,
    /// Format of the image. Default: qcow2 for a file that ends in .qcow2, and raw otherwise.
    #[arg(long, value_enum)]
    format: Option<FormatArg>,
    /// Overwrites an existing file or a block device without asking.
    #[arg(long)]
    force: bool,
    /// Prints the progress every second, also when standard error is not a terminal.
    #[arg(long)]
    pub progress: bool,
}

impl OutputArgs {
    /// The format of the image. It also refuses to write to a terminal.
    pub fn format(&self) -> Result<Format> {
        let format = self.format.map_or_else(|| format_of(&self.file), |format| Ok(format.into()))?;
        if is_standard(&self.file) && std::io::stdout().is_terminal() {
            return Err(usage("the image is binary: redirect standard output, or name a file"));
        }
        Ok(format)
    }

    /// Opens the destination, and asks before it overwrites anything.
    pub fn open(&self) -> Result<Output> {
        if is_standard(&self.file) {
            return Ok(Output::of_pipe(std::io::stdout().as_fd().try_clone_to_owned()?.into()));
        }
        let overwrite = self.force || confirm_overwrite(&self.file)?;
        Output::open(&self.file, overwrite).with_context(|| format!("create {}", shown(&self.file)))
    }
}

impl ImportArgs {
    fn request(&self) -> Result<Import> {
        Ok(Import {
            name: self.name.clone(),
            format: self.format.map(Format::from),
            named_format: Import::format_of_name(&self.file),
            is_forced: self.force,
            key: self.encrypt.clone(),
            change: self.settings.change()?,
        })
    }
}

fn import_export(context: &Context, args: &ImportArgs, uri: &str) -> Result<Report> {
    if args.input_size.is_some() {
        return Err(usage("--input-size is for a file or a pipe; an NBD export states its size"));
    }
    let request = args.request()?;
    context.with_local(async |local| {
        let (imported, layer) = images::import_export(local, &request, uri, args.copy_limit.unwrap_or(0)).await?;
        imported.note().iter().for_each(|note| eprintln!("note: {note}"));
        placement::warn_if_unmet(&local.client, InodeId(imported.volume.0)).await;
        let name = cairn_types::text::shell_quote(&args.name);
        eprintln!("the volume is usable; keep {} running until `cairn arrival wait {name}` ends", escape(uri));
        if args.wait {
            arrival::wait(local, layer, args.progress).await?;
            eprintln!("all has arrived");
        }
        show::one(local, imported.volume, None).await
    })
}

pub(super) fn import(context: &Context, args: &ImportArgs) -> Result<Report> {
    match args.file.to_str().filter(|text| cairn_admin::arrivals::nbd::is_uri(text)) {
        Some(uri) => return import_export(context, args, uri),
        None if args.copy_limit.is_some() => return Err(usage("--copy-limit is for an NBD export")),
        None => {}
    }
    let file: File = if is_standard(&args.file) {
        if std::io::stdin().is_terminal() {
            return Err(usage("redirect an image to standard input"));
        }
        std::io::stdin().as_fd().try_clone_to_owned()?.into()
    } else {
        File::open(&args.file).with_context(|| format!("open {}", shown(&args.file)))?
    };
    let input = Input::of_file(file, args.input_size).with_context(|| format!("read {}", shown(&args.file)))?;
    let request = args.request()?;
    context.with_local(async |local| {
        let meter = Meter::new(args.progress);
        let imported = images::import(local, &request, input, &|it| meter.show(it), stopped()).await;
        drop(meter);
        let imported = imported.with_context(|| format!("import {}", shown(&args.file)))?;
        eprintln!("imported a {} image", imported.format.name());
        imported.note().iter().for_each(|note| eprintln!("note: {note}"));
        placement::warn_if_unmet(&local.client, InodeId(imported.volume.0)).await;
        show::one(local, imported.volume, None).await
    })
}

pub(super) fn export(context: &Context, args: &ExportArgs) -> Result<Report> {
    let format = args.output.format()?;
    let subject = context.with_cluster(async |_, cluster| match cluster.resolve(&args.name).await? {
        Target::Volume(info) => Ok(Subject::Volume(info)),
        Target::Snapshot(snapshot) => Ok(Subject::Snapshot(snapshot)),
    })?;
    let output = args.output.open()?;
    let is_reported = !output.is_pipe();
    let (size, image_size) = context.with_local(async |local| {
        let meter = Meter::new(args.output.progress);
        let write = async |snapshot: &Snapshot| {
            output.write(snapshot, format, &|it| meter.show(it)).await.map(|written| (snapshot.size(), written))
        };
        images::export(local, &subject, stopped(), write)
            .await
            .with_context(|| format!("export {}", escape(&args.name)))
    })?;
    let name = subject.name();
    let file = args.output.file.to_string_lossy();
    let format = format.name();
    if !is_reported {
        return Ok(Report::done());
    }
    let value = json!({"source": name, "file": file, "format": format, "size": size, "image_size": image_size});
    let text =
        format!("exported {} to {} as a {format} image of {}", escape(&name), escape(&file), format_size(image_size));
    Ok(Report::new(value, move |_| eprintln!("{text}")))
}

fn is_standard(path: &Path) -> bool {
    path.as_os_str() == "-"
}

fn shown(path: &Path) -> String {
    if is_standard(path) { "standard input".to_owned() } else { escape(&path.to_string_lossy()).into_owned() }
}

fn extension(path: &Path) -> String {
    path.extension().unwrap_or_default().to_string_lossy().to_lowercase()
}

fn format_of(path: &Path) -> Result<Format> {
    match extension(path).as_str() {
        "qcow2" => Ok(Format::Qcow2),
        other if OTHER_EXTENSIONS.contains(&other) => Err(usage(format!(
            "an export is a raw or a qcow2 image, and not a .{other} file; choose another name, or give --format"
        ))),
        _ => Ok(Format::Raw),
    }
}

/// Returns whether something is to be overwritten, and fails if it is there and may not be.
fn confirm_overwrite(path: &Path) -> Result<bool> {
    if !Output::is_occupied(path) {
        return Ok(false);
    }
    match confirm::ask(&format!("Overwrite {} and lose its content?", path.display()))? {
        Some(true) => Ok(true),
        Some(false) => bail!("nothing was exported"),
        None => Err(coded(Code::Exists, format!("{} exists; add --force to overwrite it", shown(path)))),
    }
}

/// Ends at SIGINT or SIGTERM. If those cannot be caught, they end the process.
pub(crate) async fn stopped() {
    if stop_signal().await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Shows progress on standard error: as a bar on a terminal, or as lines.
pub(crate) struct Meter {
    bar: ProgressBar,
    has_lines: bool,
    /// The step that was shown last, and when.
    last: Cell<(&'static str, Instant)>,
}

impl Meter {
    pub fn new(is_wanted: bool) -> Self {
        let bar = ProgressBar::no_length().with_finish(ProgressFinish::AndClear);
        Self { has_lines: is_wanted && bar.is_hidden(), bar, last: Cell::new(("", clock::monotonic())) }
    }

    pub fn show(&self, Progress { step, done, total }: Progress) {
        let (last_step, last_time) = self.last.get();
        if step != last_step {
            let template = match total {
                Some(_) => {
                    "{msg} {wide_bar} {binary_bytes} of {binary_total_bytes}, {binary_bytes_per_sec}, {eta} left"
                }
                None => "{msg} {binary_bytes}, {binary_bytes_per_sec}",
            };
            self.bar.set_style(ProgressStyle::with_template(template).expect("the template is valid"));
            self.bar.reset();
            self.bar.set_length(total.unwrap_or(u64::MAX));
            self.bar.set_message(step);
        }
        let has_ended = total == Some(done) && self.bar.position() != done;
        self.bar.set_position(done);
        if step != last_step || has_ended || runtime::since(last_time) >= LINE_PERIOD {
            self.last.set((step, clock::monotonic()));
            let share = total.map(|total| format!(" of {} ({}%)", format_size(total), done * 100 / total.max(1)));
            if self.has_lines {
                eprintln!("{step}: {}{}", format_size(done), share.unwrap_or_default());
            }
        }
    }
}
