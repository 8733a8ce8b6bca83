//! A minimal initiator, for what stock ones cannot be made to do. The system tests include this file too.

use cairn_iscsi_proto::pdu::{Digests, FINAL, HEADER_SIZE, Header, IMMEDIATE, field, opcode, padding};
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

pub const TEST_UNIT_READY: &[u8] = &[0];

/// How a command ended.
#[derive(Debug, PartialEq, Eq)]
pub enum Reply {
    Good(Vec<u8>),
    /// The sense key, the additional sense code and its qualifier, as `0xKCCQQ`.
    Sense(u32),
    Status(u8),
}

pub const GOOD: Reply = Reply::Good(Vec::new());

pub struct Initiator {
    pub stream: TcpStream,
    cmd_sn: u32,
}

/// The CDB of READ(10) or WRITE(10) for one block.
pub fn one_block(opcode: u8, lba: u8) -> [u8; 10] {
    [opcode, 0, 0, 0, 0, lba, 0, 0, 1, 0]
}

impl Initiator {
    /// Sends a login request without authentication.
    pub async fn connect(address: SocketAddr, name: &str, target: &str) -> Self {
        let mut initiator = Self { stream: TcpStream::connect(address).await.expect("connect"), cmd_sn: 0 };
        initiator.stream.set_nodelay(true).expect("set TCP_NODELAY");
        let keys = format!("InitiatorName={name}\0TargetName={target}\0MaxRecvDataSegmentLength=65536\0");
        initiator.send(Header::new(IMMEDIATE | opcode::LOGIN, FINAL | 0x07, 0), keys.as_bytes()).await;
        initiator
    }

    /// The error is the login status.
    pub async fn log_in(address: SocketAddr, name: &str, target: &str) -> Result<Self, u16> {
        let mut initiator = Self::connect(address, name, target).await;
        match u16::from_be_bytes(initiator.receive().await.expect("a login response").0.array(36)) {
            0 => Ok(initiator),
            status => Err(status),
        }
    }

    /// Logs in and takes the first unit attention of LUN 1.
    pub async fn ready(address: SocketAddr, name: &str, target: &str) -> Self {
        let mut initiator = Self::log_in(address, name, target).await.expect("log in");
        assert_eq!(initiator.command(1, TEST_UNIT_READY, &[]).await, Reply::Sense(0x6_2900));
        initiator
    }

    /// A closed connection shows in [`Initiator::receive`].
    pub async fn send(&mut self, header: Header, data: &[u8]) {
        let _ = self.stream.write_all(&Digests::default().encode(header, data)).await;
    }

    /// `None` when the target has closed the connection.
    pub async fn receive(&mut self) -> Option<(Header, Vec<u8>)> {
        let mut header = Header([0; HEADER_SIZE]);
        self.stream.read_exact(&mut header.0).await.ok()?;
        let mut data = vec![0; header.data_size() + padding(header.data_size())];
        self.stream.read_exact(&mut data).await.ok()?;
        data.truncate(header.data_size());
        Some((header, data))
    }

    /// Sends a command and returns its tag. Without data, it accepts up to 64 KiB.
    pub async fn submit(&mut self, lun: u8, cdb: &[u8], data: &[u8]) -> u32 {
        let (direction, size) = if data.is_empty() { (0x40, 1 << 16) } else { (0x20, data.len() as u32) };
        let tag = self.cmd_sn;
        let header = Header::new(opcode::COMMAND, FINAL | direction | 1, tag).with(field::CMD_SN, self.cmd_sn);
        self.cmd_sn += 1;
        self.send(header.with_bytes(9, &[lun]).with(field::EXPECTED_LENGTH, size).with_bytes(32, cdb), data).await;
        tag
    }

    pub async fn reply(&mut self) -> Reply {
        self.try_reply().await.expect("a response")
    }

    /// Skips the target's pings. `None` when it has closed the connection.
    pub async fn try_reply(&mut self) -> Option<Reply> {
        let (mut header, mut data) = self.receive().await?;
        while header.opcode() == opcode::NOP_IN {
            (header, data) = self.receive().await?;
        }
        assert!(matches!(header.opcode(), opcode::RESPONSE | opcode::DATA_IN), "{header:?}");
        Some(match header.0[3] {
            0 => Reply::Good(data),
            2 => Reply::Sense(u32::from_be_bytes([0, data[4], data[14], data[15]])),
            status => Reply::Status(status),
        })
    }

    pub async fn command(&mut self, lun: u8, cdb: &[u8], data: &[u8]) -> Reply {
        self.submit(lun, cdb, data).await;
        self.reply().await
    }

    /// PERSISTENT RESERVE OUT on LUN 1, with the type Write Exclusive.
    pub async fn reserve_out(&mut self, action: u8, key: u64, other_key: u64) -> Reply {
        let list = [key, other_key, 0].map(u64::to_be_bytes);
        self.command(1, &[0x5f, action, 1, 0, 0, 0, 0, 0, 24], list.as_flattened()).await
    }
}
