//! The schema lock: the shape of every type that is stored or sent with postcard.
//!
//! postcard identifies fields and variants by position. A lock has one line for each struct and one for each enum
//! variant, with its index. So a new type or a variant at the end only adds lines, and any other change loses one.

use super::{assert_none, read_lines, release, workspace, write_lines};
use cairn_meta::schema::{RecordVisitor, visit_records};
use cairn_meta::{record, recover};
use cairn_wire::{auth, cs, mds};
use serde::de::DeserializeOwned;
use serde_reflection::{ContainerFormat, Format, Named, Tracer, TracerConfig, VariantFormat};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Types that derive `Serialize` in a crate that uses postcard, but are never stored or sent with it, or are
/// transparent.
const NOT_POSTCARD: &[&str] = &[
    "Columns",
    "DiskLayout",
    "Forecast",
    "Graph",
    "HolderRecord",
    "Instant",
    "Instructions",
    "Io",
    "Login",
    "MetricInfo",
    "Network",
    "PortRecord",
    "Problem",
    "RecoveredVolume",
    "Report",
    "Scope",
    "Stored",
    "StoredReservations",
    "Terms",
    "Tiers",
    "Timestamp",
    "Versioned",
];

/// Files of such crates whose types are all stored or sent as JSON.
const JSON_FILES: &[&str] = &[
    "forward/src/peer.rs",
    "meta/src/projects/records/shapes.rs",
    "objects/src/admin.rs",
    "objects/src/catalog.rs",
    "objects/src/feeds/endpoints.rs",
    "objects/src/feeds/rules.rs",
    "objects/src/feeds/status.rs",
    "objects/src/scheme.rs",
    "objects/src/splits.rs",
    "vfs/src/hand_over/state.rs",
    "vfs/src/locks/cluster.rs",
    "vfs/src/locks/recall.rs",
    "vfs/src/locks/table.rs",
    "vfs/src/sharing/record.rs",
];

/// Crates that define postcard types without depending on postcard.
const INDIRECT_USERS: &[&str] = &["forward", "gateway", "layers", "types", "vfs"];

/// Traces messages and enums. Structs within them are found by themselves; each enum must be named.
fn trace_all(schema: &mut Schema) {
    macro_rules! trace {
        ($($type:ty,)*) => { $(schema.trace::<$type>();)* };
    }
    trace! {
        std::net::SocketAddr,
        cairn_types::FailureDomain,
        cairn_types::NodeId,

        cairn_layers::stream::format::Begin,
        cairn_meta::recover::FoundHeader,
        cairn_meta::versioned::AttemptStage,
        cairn_meta::versioned::CutStage,
        cairn_meta::versioned::GroupHealth,
        cairn_metrics::Body<'static>,
        cairn_objects::Error,
        cairn_objects::Kind,
        cairn_objects::feeds::ChangeKind,
        cairn_objects::feeds::ReplicationState,
        cairn_objects::model::Algorithm,
        cairn_objects::model::Grantee,
        cairn_objects::model::Permission,
        cairn_objects::model::Usage,
        cairn_objects::model::Versioning,
        cairn_objects::model::Which,
        cairn_objects::protocol::Call,
        cairn_objects::protocol::Charge,
        cairn_objects::protocol::KeyRequest,
        cairn_objects::protocol::Log,
        cairn_objects::protocol::LogRequest,
        cairn_objects::protocol::Place,
        cairn_objects::protocol::Reply,
        cairn_objects::protocol::Request,
        cairn_objects::protocol::SegmentUse,
        cairn_objects::protocol::Share,
        cairn_objects::protocol::StoredPiece,
        cairn_target::message::FetchRequest,
        cairn_target::message::ForwardAction,
        cairn_target::message::ForwardAnswer,
        cairn_target::message::ForwardError,
        cairn_target::message::ForwardReply,
        cairn_target::message::ForwardRequest,
        cairn_target::reservations::Attention,
        cairn_target::reservations::Command,
        cairn_target::reservations::Kind,
        cairn_target::reservations::Refusal,
        cairn_vfs::sharing::message::FileAction,
        cairn_vfs::sharing::message::FileAnswer,
        cairn_vfs::sharing::message::FileRequest,
        cairn_meta::recover::FoundRecord,
        cairn_meta::recover::FoundStart,
        cairn_telemetry::history::Ring,
        cairn_telemetry::history::Series,
        cairn_wire::layer_header::StripeHeader,
        cairn_wire::mds::archive::ArchiveReply,
        cairn_wire::mds::archive::ArchiveRequest,
        cairn_wire::mds::arrivals::ArrivalRequest,
        cairn_wire::mds::arrivals::Remedy,
        cairn_wire::mds::clocks::ClockRequest,
        cairn_wire::mds::risks::RiskRequest,
        cairn_wire::mds::risks::RiskReply,
        cairn_wire::mds::damage::DamageReply,
        cairn_wire::mds::damage::DamageRequest,
        cairn_wire::mds::damage::LossCause,
        cairn_wire::mds::network::NetworkReply,
        cairn_wire::mds::network::NetworkRequest,
        cairn_wire::mds::network::ProbeOutcome,
        cairn_wire::mds::directory_snapshots::Changed,
        cairn_wire::mds::directory_snapshots::DirectorySnapshotReply,
        cairn_wire::mds::directory_snapshots::DirectorySnapshotRequest,
        cairn_wire::mds::directory_snapshots::Progress,
        cairn_wire::mds::directory_snapshots::Readiness,
        cairn_wire::mds::directory_snapshots::SnapshotNews,
        cairn_wire::mds::directory_snapshots::Source,
        cairn_wire::mds::catalog::CatalogReply,
        cairn_wire::mds::catalog::CatalogRequest,
        cairn_wire::mds::catalog::VolumeSource,
        cairn_wire::mds::facts::AuditRequest,
        cairn_wire::mds::facts::EventFact,
        cairn_wire::mds::file_layers::CloneBasis,
        cairn_wire::mds::file_layers::FileLayerRequest,
        cairn_wire::mds::jobs::JobKind,
        cairn_wire::mds::jobs::JobReply,
        cairn_wire::mds::jobs::JobRequest,
        cairn_wire::mds::jobs::JobState,
        cairn_wire::mds::jobs::MoveKind,
        cairn_wire::mds::layers::ChainOf,
        cairn_wire::mds::layers::CutStatus,
        cairn_wire::mds::layers::LayerReply,
        cairn_wire::mds::layers::LayerRequest,
        cairn_wire::mds::layers::LayerState,
        cairn_wire::mds::layers::LiveMerge,
        cairn_wire::pass::Claim,
        cairn_wire::pass::PassNotice,
        cairn_wire::mds::projects::HiddenDependent,
        cairn_wire::mds::projects::KeyState,
        cairn_wire::mds::projects::ProjectReply,
        cairn_wire::mds::projects::ProjectRequest,
        cairn_wire::mds::projects::Right,
        cairn_wire::mds::quotas::QuotaNews,
        cairn_wire::mds::quotas::QuotaReply,
        cairn_wire::mds::quotas::QuotaRequest,
        cairn_wire::mds::replicas::ReplicaReply,
        cairn_wire::mds::replicas::ReplicaRequest,
        cairn_wire::mds::services::Change,
        cairn_wire::mds::services::ServiceReply,
        cairn_wire::mds::services::ServiceRequest,
        cairn_wire::mds::services::Write,
        cairn_wire::mds::small_files::Content,
        cairn_wire::mds::small_files::Question,
        cairn_wire::mds::small_files::SmallFileReply,
        cairn_wire::mds::small_files::SmallFileRequest,
        cairn_wire::mds::small_files::Step,
        cairn_wire::mds::small_files::StepDone,
        cairn_wire::mds::stripes::SealEffort,
        cairn_wire::mds::stripes::StripeReply,
        cairn_wire::mds::stripes::StripeRequest,

        auth::AuthError,
        auth::Challenge,
        auth::Hello,
        auth::Proof,
        auth::Verdict,
        Result<[u8; 32], auth::AuthError>,

        cs::CsError,
        cs::CsReply,
        cs::CsRequest,

        mds::Call,
        mds::ClusterHealth,
        mds::CsOrder,
        mds::CsState,
        mds::ImagePiece,
        mds::InodeKind,
        mds::LeaseMode,
        mds::MdsError,
        mds::MdsLag,
        mds::MdsReply,
        mds::MdsRequest,
        mds::OrderKind,
        mds::Push,
        mds::RenameMode,
        mds::ReplicaRole,
        mds::SessionKind,
        mds::Severity,

        cairn_meta::Command,
        record::ChunkState,
        record::OrderKindRecord,
        record::Presence,
        record::SessionState,
        recover::Listing,
    }
    visit_records(schema);
}

struct Schema {
    tracer: Tracer,
    records: BTreeSet<String>,
}

impl RecordVisitor for Schema {
    fn visit<T: DeserializeOwned>(&mut self) {
        let format = self.trace::<T>();
        self.records.insert(format!("record {}", show(&format)));
    }
}

impl Schema {
    fn of(trace: impl FnOnce(&mut Self)) -> BTreeSet<String> {
        let mut schema = Self { tracer: Tracer::new(TracerConfig::default()), records: BTreeSet::new() };
        trace(&mut schema);
        let registry = schema.tracer.registry();
        let registry = registry.unwrap_or_else(|error| panic!("add these enums to `trace!` in {}: {error}", file!()));
        let types = registry.iter().flat_map(|(name, container)| lines_of(name, container));
        types.chain(schema.records).collect()
    }

    fn trace<T: serde::Deserialize<'static>>(&mut self) -> Format {
        let hint = "if two types have the same name, give the new one #[serde(rename = \"...\")]";
        let traced = self.tracer.trace_simple_type::<T>();
        traced.unwrap_or_else(|error| panic!("trace {}: {error}; {hint}", std::any::type_name::<T>())).0
    }
}

fn lines_of(name: &str, container: &ContainerFormat) -> Vec<String> {
    let body = match container {
        ContainerFormat::UnitStruct => String::new(),
        ContainerFormat::NewTypeStruct(inner) => format!(" ({})", show(inner)),
        ContainerFormat::TupleStruct(items) => format!(" {}", show_tuple(items)),
        ContainerFormat::Struct(fields) => format!(" {}", show_fields(fields)),
        ContainerFormat::Enum(variants) => {
            let line = |(index, variant): (_, &Named<VariantFormat>)| {
                format!("enum {name} {index:03} {}{}", variant.name, show_variant(&variant.value))
            };
            return variants.iter().map(line).collect();
        }
    };
    vec![format!("struct {name}{body}")]
}

fn show_variant(variant: &VariantFormat) -> String {
    match variant {
        VariantFormat::Unit => String::new(),
        VariantFormat::NewType(inner) => format!(" ({})", show(inner)),
        VariantFormat::Tuple(items) => format!(" {}", show_tuple(items)),
        VariantFormat::Struct(fields) => format!(" {}", show_fields(fields)),
        VariantFormat::Variable(_) => unreachable!("a complete registry has no variables"),
    }
}

fn show_fields(fields: &[Named<Format>]) -> String {
    let fields: Vec<String> = fields.iter().map(|field| format!("{}: {}", field.name, show(&field.value))).collect();
    format!("{{ {} }}", fields.join(", "))
}

fn show_tuple(items: &[Format]) -> String {
    format!("({})", items.iter().map(show).collect::<Vec<_>>().join(", "))
}

fn show(format: &Format) -> String {
    match format {
        Format::TypeName(name) => name.clone(),
        Format::Option(inner) => format!("Option<{}>", show(inner)),
        Format::Seq(inner) => format!("Vec<{}>", show(inner)),
        Format::Map { key, value } => format!("Map<{}, {}>", show(key), show(value)),
        Format::Tuple(items) => show_tuple(items),
        Format::TupleArray { content, size } => format!("[{}; {size}]", show(content)),
        primitive => format!("{primitive:?}").to_lowercase(),
    }
}

#[test]
fn stored_and_sent_types_match_the_schema_lock() {
    let additions = workspace().join("tests/fixtures/schema.lock");
    let old: BTreeSet<String> = release::ALL.iter().flat_map(|it| read_lines(&it.file("schema.lock"))).collect();
    let added = read_lines(&additions);
    let found = Schema::of(trace_all);
    let locked = &old | &added;
    let new = found.difference(&locked).map(|line| format!("new:  {line}"));
    if !locked.is_subset(&found) {
        let lost = locked.difference(&found).map(|line| format!("lost: {line}"));
        assert_none("a format changed; only new types and variants at the end are allowed", lost.chain(new));
    } else if std::env::var_os("CAIRN_UPDATE_SCHEMA").is_some() {
        let comment = "Added since the last release. `cargo xtask schema` adds lines.";
        write_lines(&additions, comment, found.difference(&old));
    } else {
        assert_none("these additions are allowed; lock them with `cargo xtask schema`", new);
    }
}

/// All files below `dir`, except those of tests and examples.
fn source_files(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).expect("list a directory").map(|entry| entry.expect("an entry").path());
    let entries = entries.filter(|path| !["tests", "tests.rs", "examples"].iter().any(|name| path.ends_with(name)));
    entries.flat_map(|path| if path.is_dir() { source_files(&path) } else { vec![path] }).collect()
}

/// The names by which serde knows the types of a source file that derive `Serialize`.
fn serialized_types(source: &str) -> Vec<String> {
    let source = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let derives = source.split("#[derive(").skip(1).filter_map(|rest| rest.split_once(")]"));
    let name = |item: &str| {
        let code = item.lines().map(str::trim).filter(|line| !line.starts_with("//"));
        let mut words = code.flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && !"_$".contains(c)));
        words.find(|word| ["struct", "enum", "rename"].contains(word))?;
        words.find(|word| !word.is_empty()).filter(|name| !name.starts_with('$')).map(str::to_owned)
    };
    derives.filter(|(traits, _)| traits.contains("Serialize")).filter_map(|(_, item)| name(item)).collect()
}

#[test]
fn the_schema_lock_covers_every_serialized_type() {
    let traced = Schema::of(trace_all);
    let traced: BTreeSet<&str> = traced.iter().filter_map(|line| line.split(' ').nth(1)).collect();
    let read = |path: &PathBuf| std::fs::read_to_string(path).expect("read a source file");
    let is_indirect = |path: &Path| INDIRECT_USERS.iter().any(|name| path.ends_with(format!("{name}/Cargo.toml")));
    let files = source_files(&workspace().join("crates"));
    let manifests = files.iter().filter(|path| path.ends_with("Cargo.toml"));
    let manifests = manifests.filter(|path| read(path).contains("\npostcard") || is_indirect(path));
    let sources = manifests.flat_map(|path| source_files(&path.with_file_name("src")));
    let sources = sources.filter(|path| path.extension().is_some_and(|extension| extension == "rs"));
    let sources = sources.filter(|path| !JSON_FILES.iter().any(|file| path.ends_with(file)));
    let names: Vec<String> = sources.flat_map(|path| serialized_types(&read(&path))).collect();
    assert!(names.len() > 80, "the search found only {names:?}");
    let missing = names.iter().filter(|name| !traced.contains(name.as_str()) && !NOT_POSTCARD.contains(&name.as_str()));
    assert_none(&format!("add these types to `trace!` or `NOT_POSTCARD` in {}", file!()), missing);
}

#[test]
#[expect(dead_code, reason = "the types are only traced")]
fn only_a_variant_at_the_end_keeps_every_line_of_the_lock() {
    macro_rules! schema {
        ($($variant:tt)*) => {{
            #[derive(serde::Deserialize)]
            enum Message { $($variant)* }
            Schema::of(|schema| drop(schema.trace::<Message>()))
        }};
    }
    let lock = schema!(A, B { x: u32, y: u32 });
    assert!(lock.is_subset(&schema!(A, B { x: u32, y: u32 }, C)));
    for (change, changed) in [
        ("a variant in the middle", schema!(A, C, B { x: u32, y: u32 })),
        ("a removed variant", schema!(A)),
        ("swapped fields", schema!(A, B { y: u32, x: u32 })),
        ("a new field", schema!(A, B { x: u32, y: u32, z: Option<u8> })),
        ("another type", schema!(A, B { x: u32, y: i32 })),
    ] {
        assert!(!lock.is_subset(&changed), "{change} went unnoticed");
    }
}
