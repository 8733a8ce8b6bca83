//! What the conformance suite of libiscsi does not reach.

use super::*;
use cairn_env::block::Extent;

const DISK: Disk =
    Disk { size: 16 << 40, block_size: 512, physical_block_size: 4096, read_only: false, identity: [0; 16] };

struct View;

impl TargetView for View {
    fn name(&self) -> &str {
        "iqn.t"
    }

    fn port(&self) -> u16 {
        2
    }

    fn port_states(&self) -> Vec<(u16, AccessState)> {
        vec![(1, AccessState::Optimized), (2, AccessState::NonOptimized)]
    }

    fn luns(&self) -> Vec<u8> {
        vec![1, 200]
    }
}

fn command(start: &[u8], data: &[u8]) -> Command {
    let mut cdb = [0; 16];
    set(&mut cdb, 0, start);
    Command { tag: 1, lun: Some(1), cdb, expected: 512, read_size: 512, data: Buf::copy_from(data) }
}

fn act(cdb: &[u8], data: &[u8]) -> Action {
    plan(&command(cdb, data), Presence::Online(DISK), &mut Attentions::default(), &View).action
}

fn outcome(action: Action) -> Outcome {
    match action {
        Action::Answer(outcome) | Action::AnswerIfAllowed(_, outcome) => outcome,
        other => panic!("{other:?}"),
    }
}

fn answer(cdb: &[u8]) -> Vec<u8> {
    outcome(act(cdb, &[])).data[0].to_vec()
}

#[test]
fn the_names_of_a_disk_never_change() {
    assert_eq!(&answer(&[0x12, 1, 0x80, 0, 255])[4..], b"602ca126e44bf9bf79d2752e234818a5");
    assert_eq!(answer(&[0x12, 1, 0x83, 0, 255])[4..12], [0x01, 0x03, 0, 16, 0x60, 0x2c, 0xa1, 0x26]);
}

#[test]
fn a_large_disk_is_addressed_with_sixteen_byte_commands() {
    assert_eq!(answer(&[0x25]), [255, 255, 255, 255, 0, 0, 2, 0]);
    let capacity = answer(&[0x9e, 0x10, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 15]);
    assert_eq!(capacity, [0, 0, 0, 7, 255, 255, 255, 255, 0, 0, 2, 0, 0, 3, 0xc0]);
    let write = act(&[0x8a, 0x08, 0, 0, 0, 7, 255, 255, 255, 255, 0, 0, 0, 1], &[1; 512]);
    assert!(matches!(write, Action::Block(BlockOp::Write { offset, fua: true, .. }) if offset == DISK.size - 512));
    let beyond = act(&[0x88, 0, 255, 255, 255, 255, 255, 255, 255, 255, 0, 0, 0, 2], &[]);
    assert_eq!(outcome(beyond), Sense::LBA_OUT_OF_RANGE.into());
}

#[test]
fn a_write_without_its_data_fails() {
    let status = outcome(act(&[0x2a, 0, 0, 0, 0, 0, 0, 0, 1], &[])).status;
    assert_eq!(status, Sense::INVALID_FIELD_IN_INFORMATION_UNIT.into());
}

#[test]
fn each_gateway_is_a_port_group() {
    let groups = answer(&[0xa3, 0x0a, 0, 0, 0, 0, 0, 0, 1, 0]);
    assert_eq!(groups[..4], [0, 0, 0, 24]);
    assert_eq!(groups[4..], [0, 0x0b, 0, 1, 0, 2, 0, 1, 0, 0, 0, 1, 1, 0x0b, 0, 2, 0, 2, 0, 1, 0, 0, 0, 2]);
}

#[test]
fn a_block_that_is_partly_data_is_reported_as_mapped() {
    let Action::LbaStatus(request) = act(&[0x9e, 0x12, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 1, 0], &[]) else { panic!() };
    let extents = [(512, 1000, false), (1512, 100, true), (1612, 100, true), (1712, 2384, false)];
    let bytes = request.answer(&extents.map(|(offset, len, data)| Extent { offset, len, data })).data.remove(0);
    let runs: Vec<_> = bytes[8..].chunks(16).map(|it| (big_endian(&it[..8]), big_endian(&it[8..12]), it[12])).collect();
    assert_eq!(runs, [(1, 1, 1), (2, 2, 0), (4, 4, 1)]);
}

#[test]
fn mode_select_accepts_only_what_changes_nothing() {
    let mut list = answer(&[0x1a, 0, 0x08, 0, 255]);
    let select = |list: &[u8]| outcome(act(&[0x15, 0x10, 0, 0, list.len() as u8], list)).status;
    assert_eq!(select(&list), Status::Good);
    assert_eq!(select(&list[..20]), Sense::PARAMETER_LIST_LENGTH_ERROR.into());
    list[14] = 0;
    assert_eq!(select(&list), Sense::INVALID_FIELD_IN_PARAMETER_LIST.into());
}

#[test]
fn attentions_are_reported_once_in_order_and_inquiry_passes_them() {
    let mut attentions = Attentions::default();
    attentions.raise(Attention::CapacityChanged);
    attentions.raise(Attention::PowerOnOrReset);
    let codes = [0x12, 0x00, 0x00, 0x00].map(|opcode| {
        match outcome(plan(&command(&[opcode], &[]), Presence::Online(DISK), &mut attentions, &View).action).status {
            Status::CheckCondition(sense) => big_endian(&sense.encode()[12..14]),
            _ => 0,
        }
    });
    assert_eq!(codes, [0, 0x2900, 0x2a09, 0]);
}
