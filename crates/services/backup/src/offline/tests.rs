//! Reads the fixtures of volumes, whole and with an object missing.

use super::*;
use crate::presence;
use cairn_admin::keys::SecretSource;
use cairn_env::block::{BlockDevice, BlockError, BlockOp, BlockReply, BlockResult};
use std::path::Path;

const MIB: usize = 1 << 20;
/// It holds the last 8 KiB of the first MiB, or the first 8 KiB of the second.
const OBJECT: &str = "objects/6b059508d85977444e715ecfee54ac36/4/20261229T034950.799Z/29f32e6300000/29f32e6300000000";

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in from.read_dir().unwrap().map(Result::unwrap) {
        if entry.path().is_dir() {
            copy(&entry.path(), &to.join(entry.file_name()));
        } else {
            std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
}

fn with_fixture(test: impl AsyncFnOnce(&Path, BackupTarget)) {
    let scratch = tempfile::tempdir().unwrap();
    copy(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/fixtures/backup-target-1"), scratch.path());
    let target = BackupTarget { url: scratch.path().display().to_string(), ..BackupTarget::default() };
    cairn_env_real::block_on_local(test(scratch.path(), target)).unwrap();
}

fn content() -> Vec<u8> {
    let mut content = vec![0; 3 * MIB];
    content[MIB - 8192..MIB + 8192].fill(1);
    content
}

async fn open(target: &BackupTarget) -> OpenBackup {
    OpenBackup::open(target, "plain@one", &Filter::default(), &KeyMaterial::default()).await.unwrap()
}

async fn extract(backup: &OpenBackup, dir: &Path, salvage: bool) -> images::Result<(Vec<u8>, Holes)> {
    let output = Output::open(&dir.join("image"), true).unwrap();
    let (_, holes) = backup.extract(output, Format::Raw, salvage, &|_| ()).await?;
    Ok((std::fs::read(dir.join("image")).unwrap(), holes))
}

async fn run(device: &BackupDevice, op: BlockOp) -> BlockResult {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    device.submit(op, Box::new(move |result| drop(sender.send(result))));
    receiver.await.unwrap()
}

#[test]
fn a_backup_is_extracted_and_served_without_a_cluster() {
    with_fixture(async |dir, target| {
        assert_eq!(list(&target).await.unwrap().len(), 3);
        assert!(extract(&open(&target).await, dir, false).await.unwrap() == (content(), Holes::default()));
        let device = BackupDevice::new(open(&target).await);
        let read = run(&device, BlockOp::Read { offset: MIB as u64 - 9001, len: 20_000 }).await;
        assert!(matches!(read, Ok(BlockReply::Data(parts)) if parts[0][..] == content()[MIB - 9001..][..20_000]));
        let map = run(&device, BlockOp::Extents { offset: 0, len: 3 * MIB as u64 }).await;
        assert!(
            matches!(map, Ok(BlockReply::Extents(it)) if it.len() == 2 && it[0].len == 2 * MIB as u64 && !it[1].data)
        );
        assert!(matches!(run(&device, BlockOp::Discard { offset: 0, len: 1 }).await, Err(BlockError::ReadOnly)));
    });
}

#[test]
fn the_shared_objects_in_the_fixture_of_version_4_are_extracted() {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/fixtures/backup-target-4");
    let target = BackupTarget { url: fixture.canonicalize().unwrap().display().to_string(), ..BackupTarget::default() };
    let scratch = tempfile::tempdir().unwrap();
    let extracted = cairn_env_real::block_on_local(async {
        let backup = OpenBackup::open(&target, "db@two", &Filter::default(), &KeyMaterial::default()).await.unwrap();
        extract(&backup, scratch.path(), false).await.unwrap()
    });
    let mut expected = vec![0; 4 * MIB];
    for (offset, size, byte) in
        [(0, 8192, 1), (MIB + 4096, 4096, 2), (3 * MIB, 4096, 3), (4096, 4096, 4), (2 * MIB, 4096, 5)]
    {
        expected[offset..offset + size].fill(byte);
    }
    assert!(extracted.unwrap() == (expected, Holes::default()));
}

#[test]
fn a_missing_object_is_noticed_and_a_salvage_lists_exactly_its_blocks() {
    with_fixture(async |dir, target| {
        let backup = open(&target).await;
        let storage = Repository::new(&target).unwrap().storage;
        presence::check(&storage, &backup.objects, &backup.manifest).await.unwrap();
        std::fs::remove_file(dir.join(OBJECT)).unwrap();
        let noticed = presence::check(&storage, &backup.objects, &backup.manifest).await;
        assert!(matches!(noticed, Err(crate::Error::Damaged(why)) if why.contains(OBJECT)));
        assert!(extract(&backup, dir, false).await.is_err() && !dir.join("image").exists());
        let (image, holes) = extract(&backup, dir, true).await.unwrap();
        assert_eq!((holes.ranges.len(), holes.size), (1, 8192));
        let hole = holes.ranges[0].clone();
        let mut expected = content();
        expected[hole.start as usize..hole.end as usize].fill(0);
        assert!(image == expected && image != content());
        let device = BackupDevice::new(backup);
        let read = async |offset| run(&device, BlockOp::Read { offset, len: 4096 }).await;
        assert!(matches!(read(hole.start).await, Err(BlockError::Damaged { .. })));
        assert!(read(hole.start - 4096).await.is_ok() && read(hole.end).await.is_ok());
    });
}

#[test]
fn an_encrypted_backup_opens_with_any_wrapping_that_fits_the_secret() {
    with_fixture(async |dir, target| {
        let secret = |text: &str| Some(SecretSource::Command(format!("printf '{text}'")));
        let right = "a secret of thirty-two bytes or more";
        let wrong = "another secret of thirty-two bytes";
        let open = async |secret, export| {
            OpenBackup::open(&target, "secret", &Filter::default(), &KeyMaterial { secret, export }).await
        };
        assert!(open(None, None).await.is_err() && open(secret(wrong), None).await.is_err());
        // Another cluster has stored it.
        let other = dir.join("keys").join("0".repeat(32));
        std::fs::rename(dir.join("keys/6b059508d85977444e715ecfee54ac36"), &other).unwrap();
        assert!(extract(&open(secret(right), None).await.unwrap(), dir, false).await.unwrap().0 == content());
        let export = serde_json::from_slice(&std::fs::read(other.join("b745460174effb7c.json")).unwrap()).unwrap();
        std::fs::remove_dir_all(other).unwrap();
        assert!(open(secret(right), None).await.is_err() && open(secret(right), Some(export)).await.is_ok());
    });
}
