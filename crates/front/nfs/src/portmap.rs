//! The port mapper, for clients that cannot be told a port: RFC 1833, section 3.

use crate::lock_manager;
use crate::rpc::{self, Call, Failure, Outcome};
use std::net::SocketAddr;
use tokio::net::UdpSocket;

pub(crate) const PROGRAM: u32 = 100_000;
/// The port at which clients look for the port mapper.
pub const PORT: u16 = 111;
/// Programs and their versions.
const SERVED: [(u32, u32); 4] = [
    (nfs3_types::nfs3::PROGRAM, 3),
    (nfs3_types::mount::PROGRAM, 3),
    (nfs3_types::nfs3::PROGRAM, 4),
    (lock_manager::PROGRAM, lock_manager::VERSION),
];
const PMAP_VERS: u32 = 2;
const IPPROTO_TCP: u32 = 6;
const PMAPPROC_NULL: u32 = 0;
const PMAPPROC_GETPORT: u32 = 3;
const PMAPPROC_DUMP: u32 = 4;
const DATAGRAM_SIZE_MAX: usize = 1024;

/// Answers a call. All programs are at `port`.
pub(crate) fn run(mut call: Call<'_>, port: u16) -> Outcome {
    match (call.version, call.procedure) {
        (PMAP_VERS, PMAPPROC_NULL) => Ok(Vec::new()),
        (PMAP_VERS, PMAPPROC_GETPORT) => {
            let arguments = &mut call.arguments;
            let program: u32 = arguments.fixed()?;
            let version: u32 = arguments.fixed()?;
            let protocol: u32 = arguments.fixed()?;
            let is_served = SERVED.contains(&(program, version)) && protocol == IPPROTO_TCP;
            Ok(rpc::pack(&if is_served { u32::from(port) } else { 0 }))
        }
        (PMAP_VERS, PMAPPROC_DUMP) => {
            let entries =
                SERVED.into_iter().flat_map(|(program, version)| [1, program, version, IPPROTO_TCP, port.into()]);
            Ok(entries.chain([0]).flat_map(u32::to_be_bytes).collect())
        }
        (PMAP_VERS, _) => Err(Failure::Procedure),
        _ => Err(Failure::Version(PMAP_VERS, PMAP_VERS)),
    }
}

/// Many clients ask over UDP first, although they then mount over TCP.
pub(crate) async fn serve_udp(address: SocketAddr, port: u16) {
    let socket = match UdpSocket::bind(address).await {
        Ok(socket) => socket,
        Err(error) => return tracing::warn!("the port mapper answers only over TCP: bind UDP {address}: {error}"),
    };
    let mut buffer = [0; DATAGRAM_SIZE_MAX];
    loop {
        if let Ok((size, client)) = socket.recv_from(&mut buffer).await
            && let Some(reply) = answer_datagram(&buffer[..size], port)
        {
            let _ = socket.send_to(&reply, client).await;
        }
    }
}

/// No reply is larger than its call, so a forged sender gains nothing.
fn answer_datagram(datagram: &[u8], port: u16) -> Option<Vec<u8>> {
    let call = Call::read(datagram).ok().filter(|call| call.program == PROGRAM)?;
    // A datagram has no record mark.
    let reply = rpc::reply(rpc::xid(datagram)?, run(call, port)).split_off(4);
    (reply.len() <= datagram.len()).then_some(reply)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_datagram_gets_the_port_and_never_a_larger_reply() {
        let bytes = |words: &[u32]| words.iter().copied().flat_map(u32::to_be_bytes).collect::<Vec<u8>>();
        let ask = |procedure, arguments: &[u32]| {
            answer_datagram(&[bytes(&[9, 0, 2, PROGRAM, 2, procedure, 0, 0, 0, 0]), bytes(arguments)].concat(), 2049)
        };
        assert_eq!(ask(PMAPPROC_GETPORT, &[100_005, 3, IPPROTO_TCP, 0]), Some(bytes(&[9, 1, 0, 0, 0, 0, 2049])));
        assert_eq!(ask(PMAPPROC_GETPORT, &[100_005, 3, 17, 0]), Some(bytes(&[9, 1, 0, 0, 0, 0, 0])));
        assert_eq!(ask(PMAPPROC_DUMP, &[]), None);
    }
}
