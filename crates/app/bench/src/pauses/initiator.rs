//! An iSCSI session with one command of 4 KiB at a time, on LUN 1.

use super::front_ends::TARGET;
use anyhow::{Result, bail, ensure};
use cairn_iscsi_proto::pdu::{Digests, FINAL, HEADER_SIZE, Header, IMMEDIATE, NO_TAG, field, opcode, padding};
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

pub const BLOCK_SIZE: usize = 4096;
const SECTOR_SIZE: u64 = 512;
/// How often a waiting initiator asks whether to give its path up.
const PATH_CHECK: Duration = Duration::from_secs(1);
const CHECK_CONDITION: u8 = 2;
const UNIT_ATTENTION: u8 = 6;

pub struct Initiator {
    stream: TcpStream,
    cmd_sn: u32,
}

impl Initiator {
    pub fn log_in(portal: SocketAddr, name: &str) -> Result<Self> {
        let mut initiator = Self { stream: TcpStream::connect(portal)?, cmd_sn: 0 };
        initiator.stream.set_nodelay(true)?;
        initiator.stream.set_read_timeout(Some(PATH_CHECK))?;
        let keys = format!("InitiatorName={TARGET}-{name}\0TargetName={TARGET}\0MaxRecvDataSegmentLength=65536\0");
        // From operational negotiation straight to the full feature phase.
        initiator.send(Header::new(IMMEDIATE | opcode::LOGIN, FINAL | 0x07, 0), keys.as_bytes())?;
        let status = u16::from_be_bytes(initiator.receive(&|| true)?.0.array(36));
        ensure!(status == 0, "the login failed with status {status:#06x}");
        Ok(initiator)
    }

    /// Reads or writes a block. It waits for the answer until the path `is_dead`.
    pub fn transfer(&mut self, offset: u64, is_write: bool, is_dead: &dyn Fn() -> bool) -> Result<()> {
        // WRITE(10) or READ(10), and the direction of its data.
        let (code, direction, data) =
            if is_write { (0x2a, 0x20, &[0x5a; BLOCK_SIZE][..]) } else { (0x28, 0x40, &[][..]) };
        let [a, b, c, d] = u32::try_from(offset / SECTOR_SIZE)?.to_be_bytes();
        let cdb = [code, 0, a, b, c, d, 0, 0, (BLOCK_SIZE as u64 / SECTOR_SIZE) as u8, 0];
        loop {
            let header = Header::new(opcode::COMMAND, FINAL | direction | 1, self.cmd_sn);
            let header = header.with(field::CMD_SN, self.cmd_sn).with(field::EXPECTED_LENGTH, BLOCK_SIZE as u32);
            self.cmd_sn += 1;
            self.send(header.with_bytes(9, &[1]).with_bytes(32, &cdb), data)?;
            let (header, sense) = self.receive(is_dead)?;
            ensure!(matches!(header.opcode(), opcode::RESPONSE | opcode::DATA_IN), "unexpected answer {header:?}");
            match header.0[3] {
                0 => return Ok(()),
                CHECK_CONDITION if sense.get(4) == Some(&UNIT_ATTENTION) => {}
                status => bail!("a command failed with status {status} and sense data {sense:02x?}"),
            }
        }
    }

    fn send(&mut self, header: Header, data: &[u8]) -> Result<()> {
        Ok(self.stream.write_all(&Digests::default().encode(header, data))?)
    }

    /// The next PDU that is no ping.
    fn receive(&mut self, is_dead: &dyn Fn() -> bool) -> Result<(Header, Vec<u8>)> {
        let begun = Instant::now();
        loop {
            let is_quiet =
                |error: std::io::Error| matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted);
            if self.stream.peek(&mut [0]).is_err_and(is_quiet) {
                ensure!(!is_dead() && begun.elapsed() < super::PATIENCE, "the gateway does not answer");
                continue;
            }
            let mut header = Header([0; HEADER_SIZE]);
            self.stream.read_exact(&mut header.0)?;
            let mut data = vec![0; header.data_size() + padding(header.data_size())];
            self.stream.read_exact(&mut data)?;
            if header.opcode() != opcode::NOP_IN {
                return Ok((header, data));
            }
            let tag = header.get(field::TRANSFER_TAG);
            if tag != NO_TAG {
                let pong = Header::new(IMMEDIATE | opcode::NOP_OUT, FINAL, NO_TAG).with(field::TRANSFER_TAG, tag);
                self.send(pong.with(field::CMD_SN, self.cmd_sn), &[])?;
            }
        }
    }
}
