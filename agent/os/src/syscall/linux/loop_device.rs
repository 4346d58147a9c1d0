//! Loop devices, which make a file look like a disk: loop(4).

use super::check;
use std::{fs::File, io, os::fd::AsRawFd};

const CONFIGURE: u32 = 0x4c0a;
const GET_STATUS: u32 = 0x4c05;
const GET_FREE: u32 = 0x4c82;
const AUTOCLEAR: u32 = 4;
const DIRECT_IO: u32 = 16;

/// `struct loop_info64`.
#[repr(C)]
#[derive(Default)]
struct Info {
    device: u64,
    inode: u64,
    unused: [u64; 3],
    number: u32,
    encryption: [u32; 2],
    flags: u32,
    names_and_key: [u64; 22],
}

/// `struct loop_config`.
#[repr(C)]
#[derive(Default)]
struct Config {
    file: u32,
    block_bytes: u32,
    info: Info,
    reserved: [u64; 8],
}

const _: () = assert!(size_of::<Info>() == 232 && size_of::<Config>() == 304);

/// Returns the number of a free loop device. The device is not reserved, so another process may
/// take it first. `control` is the open file `/dev/loop-control`.
///
/// # Errors
/// As ioctl(2).
pub fn free_loop_device(control: &File) -> io::Result<i32> {
    // SAFETY: this request has no argument.
    check(unsafe { libc::ioctl(control.as_raw_fd(), GET_FREE as _) })
}

/// Attaches a file to a loop device. The file stays attached until the last user closes or unmounts
/// the device. Uses direct I/O, so that the file's data is not cached twice.
///
/// # Errors
/// `EBUSY`: a file is already attached to the device.
pub fn bind_loop_device(device: &File, file: &File, block_bytes: u32) -> io::Result<()> {
    let info = Info { flags: AUTOCLEAR | DIRECT_IO, ..Info::default() };
    let config =
        Config { file: file.as_raw_fd().cast_unsigned(), block_bytes, info, ..Config::default() };
    // SAFETY: the kernel reads a `struct loop_config`, whose size is asserted above.
    check(unsafe { libc::ioctl(device.as_raw_fd(), CONFIGURE as _, &raw const config) }).map(drop)
}

/// Returns the device number and inode number of the file that backs a loop device.
///
/// # Errors
/// `ENXIO`: no file is attached to the device.
pub fn file_of_loop_device(device: &File) -> io::Result<(u64, u64)> {
    let mut info = Info::default();
    // SAFETY: the kernel writes a `struct loop_info64`, whose size is asserted above.
    check(unsafe { libc::ioctl(device.as_raw_fd(), GET_STATUS as _, &raw mut info) })?;
    Ok((info.device, info.inode))
}
