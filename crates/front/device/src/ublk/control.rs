//! Commands to `/dev/ublk-control`. Each blocks until the kernel answers.

use super::{DEPTH, SECTOR_SIZE, TRANSFER_MAX, read_write};
use crate::failed;
use io_uring::{IoUring, opcode, squeue, types};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use zerocopy::{FromBytes, Immutable, IntoBytes};

const PATH: &str = "/dev/ublk-control";
const GET_DEV_INFO: u32 = read_only(0x02);
const ADD_DEV: u32 = read_write(0x04, size_of::<Command>());
const DEL_DEV: u32 = read_write(0x05, size_of::<Command>());
const START_DEV: u32 = read_write(0x06, size_of::<Command>());
const STOP_DEV: u32 = read_write(0x07, size_of::<Command>());
const SET_PARAMS: u32 = read_write(0x08, size_of::<Command>());
const GET_PARAMS: u32 = read_only(0x09);
const START_USER_RECOVERY: u32 = read_write(0x10, size_of::<Command>());
const END_USER_RECOVERY: u32 = read_write(0x11, size_of::<Command>());
const GET_FEATURES: u32 = read_only(0x13);
const UPDATE_SIZE: u32 = read_write(0x15, size_of::<Command>());

/// Asks for any free device number.
const ANY: u32 = u32::MAX;
/// Linux's `_IOC_WRITE`, shifted to its place in a command number.
const IOC_WRITE: u32 = 1 << 30;
const PARAM_TYPE_BASIC: u32 = 1;
const PARAM_TYPE_DISCARD: u32 = 2;
const ATTR_READ_ONLY: u32 = 1;
const ATTR_VOLATILE_CACHE: u32 = 4;
const ATTR_FUA: u32 = 8;
const BLOCK_SHIFT: u8 = 12;
/// Longest discard or write-zeroes request in sectors: 1 GiB.
const ZERO_SECTORS_MAX: u32 = 1 << 21;
/// `DEL_DEV` removes the device at once, and then waits until nobody has it open.
const DELETE_WAIT_SECONDS: u64 = 2;

/// `_IOR('u', number, struct ublksrv_ctrl_cmd)`.
const fn read_only(number: u32) -> u32 {
    read_write(number, size_of::<Command>()) & !IOC_WRITE
}

/// Mirrors Linux's `struct ublksrv_ctrl_cmd`.
#[derive(IntoBytes, Immutable)]
#[repr(C)]
struct Command {
    index: u32,
    queue: u16,
    len: u16,
    address: u64,
    data: u64,
    reserved: u64,
}

/// Mirrors Linux's `struct ublksrv_ctrl_dev_info`.
#[derive(Default, FromBytes, IntoBytes)]
#[repr(C)]
pub(super) struct Info {
    queue_count: u16,
    depth: u16,
    state: u32,
    transfer_max: u32,
    index: u32,
    server_pid: [u32; 2],
    pub flags: u64,
    pub server_flags: u64,
    reserved: [u64; 3],
}

/// `struct ublk_params` with its basic and discard parts.
#[derive(Default, FromBytes, IntoBytes)]
#[repr(C)]
struct Parameters {
    len: u32,
    types: u32,
    attributes: u32,
    logical_shift: u8,
    physical_shift: u8,
    optimal_shift: u8,
    minimum_shift: u8,
    sectors_max: u32,
    chunk_sectors: u32,
    sectors: u64,
    boundary_mask: u64,
    discard_alignment: u32,
    discard_granularity: u32,
    discard_sectors_max: u32,
    zeroes_sectors_max: u32,
    discard_segments_max: u16,
    reserved: [u16; 3],
}

const _: () = assert!(size_of::<Command>() == 32 && size_of::<Info>() == 64 && size_of::<Parameters>() == 64);

impl Info {
    pub fn new(flags: u64, server_flags: u64) -> Self {
        Self {
            queue_count: 1,
            depth: DEPTH,
            transfer_max: TRANSFER_MAX,
            index: ANY,
            flags,
            server_flags,
            ..Self::default()
        }
    }
}

pub(super) struct Control {
    file: File,
    ring: IoUring<squeue::Entry128>,
}

impl Control {
    pub fn open() -> io::Result<Self> {
        let file = File::options().read(true).write(true).open(PATH).map_err(failed(&format!("open {PATH}")))?;
        Ok(Self { file, ring: IoUring::builder().build(2).map_err(failed("set up io_uring"))? })
    }

    /// Queues a command.
    ///
    /// # Safety
    /// `buffer` must stay valid until the completion.
    #[expect(unsafe_code, reason = "the kernel uses the buffer after the call")]
    unsafe fn push(&mut self, code: u32, index: u32, data: u64, buffer: &mut [u8]) {
        let address = if buffer.is_empty() { 0 } else { buffer.as_mut_ptr().expose_provenance() as u64 };
        let command = Command { index, queue: u16::MAX, len: buffer.len() as u16, address, data, reserved: 0 };
        let mut bytes = [0; 80];
        bytes[..size_of::<Command>()].copy_from_slice(command.as_bytes());
        let entry = opcode::UringCmd80::new(types::Fd(self.file.as_raw_fd()), code).cmd(bytes).build();
        // SAFETY: the caller keeps the buffer valid, and the file is open as long as the ring.
        unsafe { self.ring.submission().push(&entry) }.expect("commands are sent one at a time");
    }

    #[expect(unsafe_code, reason = "the kernel uses the buffer until the completion")]
    fn call(&mut self, code: u32, index: u32, data: u64, buffer: &mut [u8]) -> io::Result<()> {
        // SAFETY: this function returns only after the completion, or if the kernel has not taken the command.
        unsafe { self.push(code, index, data, buffer) };
        loop {
            if let Some(entry) = self.ring.completion().next() {
                return if entry.result() < 0 { Err(io::Error::from_raw_os_error(-entry.result())) } else { Ok(()) };
            }
            if let Err(error) = self.ring.submit_and_wait(1)
                && error.kind() != ErrorKind::Interrupted
                && !self.ring.submission().is_empty()
            {
                // A new ring forgets the command.
                self.ring = IoUring::builder().build(2).expect("a ring could be set up before");
                return Err(error);
            }
        }
    }

    pub fn features(&mut self) -> io::Result<u64> {
        let mut features = 0u64;
        self.call(GET_FEATURES, ANY, 0, features.as_mut_bytes())?;
        Ok(features)
    }

    pub fn info(&mut self, index: u32) -> io::Result<Info> {
        let mut info = Info::default();
        self.call(GET_DEV_INFO, index, 0, info.as_mut_bytes())?;
        Ok(info)
    }

    /// Returns the number of the new device.
    pub fn add(&mut self, mut info: Info) -> io::Result<u32> {
        self.call(ADD_DEV, ANY, 0, info.as_mut_bytes())?;
        Ok(info.index)
    }

    pub fn set_parameters(&mut self, index: u32, sectors: u64, read_only: bool) -> io::Result<()> {
        let mut parameters = Parameters {
            len: size_of::<Parameters>() as u32,
            types: PARAM_TYPE_BASIC | PARAM_TYPE_DISCARD,
            attributes: if read_only { ATTR_READ_ONLY } else { ATTR_VOLATILE_CACHE | ATTR_FUA },
            logical_shift: SECTOR_SIZE.ilog2() as u8,
            physical_shift: BLOCK_SHIFT,
            optimal_shift: BLOCK_SHIFT,
            minimum_shift: BLOCK_SHIFT,
            sectors_max: TRANSFER_MAX / SECTOR_SIZE as u32,
            sectors,
            discard_granularity: 1 << BLOCK_SHIFT,
            discard_sectors_max: ZERO_SECTORS_MAX,
            zeroes_sectors_max: ZERO_SECTORS_MAX,
            discard_segments_max: 1,
            ..Parameters::default()
        };
        self.call(SET_PARAMS, index, 0, parameters.as_mut_bytes())
    }

    pub fn sectors(&mut self, index: u32) -> io::Result<u64> {
        let mut parameters = Parameters { len: size_of::<Parameters>() as u32, ..Parameters::default() };
        self.call(GET_PARAMS, index, 0, parameters.as_mut_bytes())?;
        Ok(parameters.sectors)
    }

    pub fn start(&mut self, index: u32) -> io::Result<()> {
        self.call(START_DEV, index, std::process::id().into(), &mut [])
    }

    pub fn begin_recovery(&mut self, index: u32) -> io::Result<()> {
        self.call(START_USER_RECOVERY, index, 0, &mut [])
    }

    pub fn end_recovery(&mut self, index: u32) -> io::Result<()> {
        self.call(END_USER_RECOVERY, index, std::process::id().into(), &mut [])
    }

    pub fn update_size(&mut self, index: u32, sectors: u64) -> io::Result<()> {
        self.call(UPDATE_SIZE, index, sectors, &mut [])
    }

    pub fn stop(&mut self, index: u32) -> io::Result<()> {
        self.call(STOP_DEV, index, 0, &mut [])
    }

    #[expect(unsafe_code, reason = "a command that is not awaited to its end")]
    pub fn remove(mut self, index: u32) -> io::Result<()> {
        self.stop(index)?;
        // SAFETY: the command has no buffer.
        unsafe { self.push(DEL_DEV, index, 0, &mut []) };
        let limit = types::Timespec::new().sec(DELETE_WAIT_SECONDS);
        match self.ring.submitter().submit_with_args(1, &types::SubmitArgs::new().timespec(&limit)) {
            Err(error) if error.raw_os_error() != Some(libc::ETIME) => Err(error),
            _ => Ok(()),
        }
    }
}
