//! The identity of this boot of the kernel.

/// The random id that the kernel draws at each boot. Containers share it with their host.
///
/// # Errors
/// When `/proc/sys` cannot be read.
pub fn boot_id() -> std::io::Result<String> {
    Ok(std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}
