//! Admin and I/O commands of a connected host.

use crate::fixture::{NQN, SIZE, Target, status};
use cairn_env::Buf;
use cairn_env::block::BlockError;
use cairn_nvme::initiator::{Host, Options, Queue, block_command};
use cairn_nvme::proto::command::{admin, nvm, u16_at, u32_at, u64_at};
use cairn_nvme::proto::pdu::Digests;
use cairn_nvme::proto::{Command, Status};
use cairn_nvme::{NamespaceSettings, ServerConfig};
use cairn_target::Notice;

fn pattern(seed: usize, size: usize) -> Vec<u8> {
    (0..251).map(|index| (index + seed) as u8).collect::<Vec<_>>().repeat(size / 251 + 1)[..size].to_vec()
}

#[test]
fn pipelined_writes_of_all_sizes_are_read_back_through_another_queue() {
    // Without a pool, large transfers have to take turns.
    for (bits, memory_size) in [(0, 256 << 20), (1, 0), (2, 256 << 20), (3, 0)] {
        let target = Target::with(ServerConfig { memory_size, ..ServerConfig::default() });
        let mut host = Host::connect(&Options { digests: Digests::from_bits(bits), ..target.options(1) }).unwrap();
        let mut writer = host.io_queue().unwrap();
        let mut reader = host.io_queue().unwrap();
        let sizes = [512, 1 << 20, 4096, 64 << 10, (64 << 10) + 512, 1 << 20, 300 << 10, 1 << 20];
        let command = |opcode, index: usize| block_command(opcode, 1, index as u64 * 2048, sizes[index] / 512);
        let data = |index| pattern(index, sizes[index]);
        let writes: Vec<_> =
            (0..8).map(|it| writer.submit(command(nvm::WRITE, it), Buf::copy_from(&data(it)), 0)).collect();
        writes.into_iter().for_each(|id| drop(writer.wait(id).unwrap()));
        let reads: Vec<_> = (0..8).map(|it| reader.submit(command(nvm::READ, it), Buf::default(), sizes[it])).collect();
        for (index, id) in reads.into_iter().enumerate() {
            assert!(reader.wait(id).unwrap().data == data(index), "read {index} with digests {bits}");
        }
    }
}

#[test]
fn durability_requests_reach_the_volume() {
    let target = Target::start();
    let (mut host, mut queue) = target.connect(1);
    queue.write(1, 0, &[1; 512]).unwrap();
    queue.call(block_command(nvm::WRITE, 1, 0, 1).with(12, 1 << 30), &[1; 512], 0).unwrap();
    queue.call(Command::new(nvm::FLUSH, 1), &[], 0).unwrap();
    host.admin.call(Command::new(admin::SET_FEATURES, 0).with(10, 6), &[], 0).unwrap();
    queue.write(1, 0, &[1; 512]).unwrap();
    assert_eq!(target.log(), ["write", "fua", "flush", "fua"]);
    target.inside(|it| drop(it.memory.failure.replace(Some(BlockError::LostWrites))));
    assert_eq!(status(queue.call(Command::new(nvm::FLUSH, 1), &[], 0)), Status::WRITE_FAULT);
}

fn deallocate(queue: &mut Queue, ranges: &[(u64, u32)]) -> Status {
    let entry = |(first, count): &(u64, u32)| [&[0; 4][..], &count.to_le_bytes(), &first.to_le_bytes()].concat();
    let command = Command::new(nvm::DATASET_MANAGEMENT, 1).with(10, ranges.len() as u32 - 1).with(11, 4);
    status(queue.call(command, &ranges.iter().flat_map(entry).collect::<Vec<_>>(), 0))
}

#[test]
fn deallocate_and_write_zeroes_clear_exactly_their_ranges() {
    let target = Target::start();
    let (_host, mut queue) = target.connect(1);
    queue.write(1, 0, &[9; 4096]).unwrap();
    assert_eq!(deallocate(&mut queue, &[(0, 1), (u64::MAX, 2)]), Status::LBA_OUT_OF_RANGE);
    assert_eq!(deallocate(&mut queue, &[(1, 2), (4, 0), (5, 1)]), Status::SUCCESS);
    queue.call(block_command(nvm::WRITE_ZEROES, 1, 7, 1), &[], 0).unwrap();
    let expected: Vec<u8> = [9, 0, 0, 9, 9, 0, 9, 0].into_iter().flat_map(|byte| [byte; 512]).collect();
    assert_eq!(queue.read(1, 0, 4096).unwrap(), expected);
}

#[test]
fn a_wrong_command_gets_its_status_and_changes_nothing() {
    let target = Target::start();
    let read_only = NamespaceSettings { id: 2, block_size: 4096, read_only: true };
    target.inside(move |it| it.server.attach(NQN, read_only, it.unit.clone()));
    let (mut host, mut queue) = target.connect(1);
    let cases = [
        (block_command(nvm::WRITE, 1, SIZE as u64 / 512, 1), 512, Status::LBA_OUT_OF_RANGE),
        (block_command(nvm::WRITE, 1, u64::MAX, 1), 512, Status::LBA_OUT_OF_RANGE),
        (block_command(nvm::WRITE, 1, 0, 2), 512, Status::SGL_LENGTH_INVALID),
        (block_command(nvm::WRITE, 1, 0, 4096), 2 << 20, Status::INVALID_FIELD),
        (block_command(nvm::WRITE, 3, 0, 1), 512, Status::INVALID_NAMESPACE),
        (block_command(nvm::WRITE, 2, 0, 1), 4096, Status::WRITE_PROTECTED),
        (block_command(nvm::WRITE_ZEROES, 2, 0, 1), 0, Status::WRITE_PROTECTED),
        (block_command(nvm::READ, 1, 0, 1), 512, Status::SGL_TYPE_INVALID),
        (Command::new(0x99, 1), 0, Status::INVALID_OPCODE),
    ];
    for (command, size, expected) in cases {
        assert_eq!(status(queue.call(command, &vec![1; size], 0)), expected, "{command:?}");
    }
    assert_eq!(status(host.admin.call(Command::new(0x80, 1), &[], 0)), Status::INVALID_OPCODE);
    assert_eq!(status(host.log(0x70, 1024)), Status::INVALID_LOG_PAGE);
    assert_eq!(queue.call(block_command(nvm::READ, 2, 0, 1), &[], 4096).unwrap().data, [0; 4096]);
    assert_eq!(target.log(), [""; 0]);
}

#[test]
fn compare_and_write_is_one_operation() {
    let target = Target::start();
    let (_host, mut queue) = target.connect(1);
    let fused = |opcode, half: u8, first| {
        let mut command = block_command(opcode, 1, first, 1);
        command.0[1] |= half;
        command
    };
    let mut pair = |second: Command, old: u8| {
        let compare = queue.submit(fused(nvm::COMPARE, 1, 3), Buf::copy_from(&[old; 512]), 0);
        let write = queue.submit(second, Buf::copy_from(&[5; 512]), 0);
        (status(queue.wait(compare)), status(queue.wait(write)))
    };
    assert_eq!(pair(fused(nvm::WRITE, 2, 3), 1), (Status::COMPARE_FAILURE, Status::ABORTED_FAILED_FUSED));
    assert_eq!(pair(fused(nvm::WRITE, 2, 4), 0), (Status::ABORTED_FAILED_FUSED, Status::INVALID_FIELD));
    assert_eq!(pair(fused(nvm::COMPARE, 0, 3), 0), (Status::ABORTED_MISSING_FUSED, Status::COMPARE_FAILURE));
    assert_eq!(pair(fused(nvm::WRITE, 2, 3), 0), (Status::SUCCESS, Status::SUCCESS));
    assert_eq!(status(queue.call(fused(nvm::WRITE, 2, 3), &[6; 512], 0)), Status::ABORTED_MISSING_FUSED);
    assert_eq!(status(queue.call(fused(nvm::COMPARE, 0, 3), &[5; 512], 0)), Status::SUCCESS);
    assert_eq!(target.log(), ["swap"]);
}

#[test]
fn a_host_is_told_when_a_namespace_grows_or_goes() {
    let target = Target::start();
    let (mut host, mut queue) = target.connect(1);
    let request = host.admin.submit(Command::new(admin::EVENT_REQUEST, 0), Buf::default(), 0);
    assert_eq!(u64_at(&host.identify(0, 1).unwrap(), 0), SIZE as u64 / 512);
    target.inside(|it| {
        it.memory.bytes.borrow_mut().resize(2 * SIZE, 0);
        it.unit.notify(&Notice::Resized);
    });
    assert_eq!(host.admin.wait(request).unwrap().result, 0x04_0002);
    assert_eq!(host.log(4, 4096).unwrap()[..8], [1, 0, 0, 0, 0, 0, 0, 0]);
    assert_eq!(u64_at(&host.identify(0, 1).unwrap(), 0), SIZE as u64 / 256);
    queue.write(1, SIZE as u64, &[1; 512]).unwrap();

    target.inside(|it| it.server.detach(NQN, 1));
    assert_eq!(host.event().unwrap(), 0x04_0002);
    assert_eq!(host.namespaces().unwrap(), [0; 0]);
    assert_eq!(status(queue.read(1, 0, 512)), Status::INVALID_NAMESPACE);
}

#[test]
fn gateways_differ_in_controller_ids_and_ana_states() {
    for (port, state) in [(1, 1), (2, 2), (255, 2)] {
        let target = Target::with(ServerConfig { port, ..ServerConfig::default() });
        let (mut host, _queue) = target.connect(1);
        assert_eq!((host.controller_id >> 8, u16_at(&host.identify(1, 0).unwrap(), 78)), (port, host.controller_id));
        target.inside(|it| it.unit.notify(&Notice::PathsChanged));
        assert_eq!(host.event().unwrap(), 0x0c_0302);
        let log = host.log(0x0c, 4096).unwrap();
        assert_eq!((u16_at(&log, 8), u32_at(&log, 16), log[32], u32_at(&log, 48)), (1, 1, state, 1));
    }
}

fn reserve(queue: &mut Queue, opcode: u8, options: u32, keys: &[u64]) -> Status {
    let data: Vec<u8> = keys.iter().flat_map(|key| key.to_le_bytes()).collect();
    status(queue.call(Command::new(opcode, 1).with(10, options), &data, 0))
}

#[test]
fn a_reservation_belongs_to_a_host_and_can_be_preempted() {
    let target = Target::start();
    let (mut first_host, mut first) = target.connect(1);
    let (_second_host, mut second) = target.connect(2);
    assert_eq!(reserve(&mut first, nvm::RESERVATION_REGISTER, 0, &[0, 11]), Status::SUCCESS);
    assert_eq!(reserve(&mut first, nvm::RESERVATION_ACQUIRE, 0x100, &[12, 0]), Status::RESERVATION_CONFLICT);
    assert_eq!(reserve(&mut first, nvm::RESERVATION_ACQUIRE, 0x100, &[11, 0]), Status::SUCCESS);
    assert_eq!(status(second.write(1, 0, &[2; 512])), Status::RESERVATION_CONFLICT);
    assert_eq!(status(second.read(1, 0, 512)), Status::SUCCESS);
    let (_again, mut other_controller) = target.connect(1);
    other_controller.write(1, 0, &[1; 512]).unwrap();

    assert_eq!(reserve(&mut second, nvm::RESERVATION_REGISTER, 0, &[0, 22]), Status::SUCCESS);
    assert_eq!(reserve(&mut second, nvm::RESERVATION_ACQUIRE, 0x201, &[22, 11]), Status::SUCCESS);
    assert_eq!(status(first.read(1, 0, 512)), Status::RESERVATION_CONFLICT);
    assert_eq!(first_host.event().unwrap(), 0x80_0006);
    assert_eq!(first_host.log(0x80, 64).unwrap()[8..16], [1, 0, 0, 0, 1, 0, 0, 0]);
    let report = first.call(Command::new(nvm::RESERVATION_REPORT, 1).with(10, 63).with(11, 1), &[], 256).unwrap().data;
    assert_eq!((report[4], u16_at(&report, 5), report[66], u64_at(&report, 72)), (2, 1, 1, 22));
    assert_eq!(report[80..96], [2; 16]);
    assert_eq!(reserve(&mut second, nvm::RESERVATION_RELEASE, 0x200, &[22]), Status::SUCCESS);
    first.write(1, 0, &[1; 512]).unwrap();
}
