//! What gateways and mounts forward to the holder of a volume or file, and its answers.

use super::control::{BOUND, check};
use crate::{Seeds, Shape, Target, seed, unsealed};
use cairn_env::Buf;
use cairn_env::block::{BlockOp, BlockReply};
use cairn_forward::Nexus;
use cairn_forward::message::{Action, ForwardAction, ForwardAnswer, ForwardReply, ForwardRequest, Output, sealed};
use cairn_forward::reservations::{Command, Kind, Reservations};
use cairn_types::{InodeId, Instant};
use cairn_vfs::sharing::message::{FileAction, FileAnswer, FileRequest};
use cairn_wire::frame::FRAME_PAYLOAD_MAX;
use cairn_wire::{decode, encode};

pub const TARGET: Target = Target {
    name: "forward",
    covers: "commands and answers between gateways and between mounts; an answer that is accepted fits its command",
    entry: "cairn_forward::message, cairn_vfs::sharing::message",
    shape: Shape::Bytes,
    bound: BOUND,
    run,
    seal: unsealed,
    seeds,
};

/// The commands that each answer is tried against.
pub(super) const ASKED: [ForwardAction; 3] =
    [ForwardAction::Flush, ForwardAction::Read { offset: 0, len: 8 }, ForwardAction::Extents { offset: 10, len: 10 }];

pub(super) fn assert_fits(asked: ForwardAction, reply: &BlockReply) {
    match (asked, reply) {
        (ForwardAction::Flush, BlockReply::Done) => {}
        (ForwardAction::Read { len, .. }, BlockReply::Data(pieces)) => assert_eq!(sealed(pieces).0.len(), len as usize),
        (ForwardAction::Extents { offset, len }, BlockReply::Extents(all)) => {
            assert!(all.iter().all(|it| it.offset >= offset && it.offset + it.len <= offset + len));
            assert!(all.is_sorted_by(|a, b| a.offset + a.len <= b.offset));
        }
        _ => panic!("{reply:?} is accepted for {asked:?}"),
    }
}

fn nexus() -> Nexus {
    Nexus { initiator: "a".to_owned(), port: 1 }
}

fn run(bytes: &[u8]) {
    check::<ForwardRequest>(bytes);
    check::<ForwardReply>(bytes);
    check::<FileRequest>(bytes);
    check::<FileAnswer>(bytes);
    // The input is also the payload, so that this has any length.
    let (payload, checksum) = sealed(&[Buf::copy_from(bytes)]);
    if let Ok(ForwardRequest::Run { nexus, action, .. }) = decode("command", bytes)
        && let Some(decoded) = ForwardRequest::action(action, payload.clone(), checksum)
    {
        assert!(decoded.size() <= FRAME_PAYLOAD_MAX && decoded.encode().0 == action);
        match decoded {
            Action::Block(BlockOp::Write { fua, .. }) => assert!(fua, "a forwarded write is durable"),
            Action::Reserve(command) => reserve(&nexus, command),
            _ => {}
        }
    }
    let Ok(ForwardReply { answer, .. }) = decode("reply", bytes) else { return };
    for asked in ASKED {
        if let Ok(Output::Block(reply)) = answer.clone().decode(asked, payload.clone()) {
            assert_fits(asked, &reply);
        }
    }
}

fn reserve(sender: &Nexus, command: Command) {
    let mut state = Reservations::default();
    state.apply(&nexus(), Command::Add { new_key: 7 }).expect("a first registration");
    state.apply(&nexus(), Command::Reserve { key: 7, kind: Kind::WriteExclusive }).expect("a first reservation");
    let before = state.clone();
    assert!(state.apply(sender, command).is_ok() || state == before, "a refused command changes nothing");
}

fn seeds() -> Seeds {
    let command = |action| encode(&ForwardRequest::Run { nexus: nexus(), sent_ns: Instant(5), action, checksum: 0 });
    let reply = |answer| encode(&ForwardReply { now_ns: Instant(5), answer });
    let file = FileRequest { inode: InodeId(9), action: FileAction::Write { offset: 4 }, checksum: 0 };
    vec![
        seed("read", command(ASKED[1])),
        seed("write", command(ForwardAction::Write { offset: 4 })),
        seed("clear", command(ForwardAction::Reserve(Command::Clear { key: 7 }))),
        seed("data", reply(ForwardAnswer::Data(0))),
        seed("extents", reply(ForwardAnswer::Extents(vec![(10, 4, true), (14, 6, false)]))),
        seed("file", encode(&file)),
    ]
}
