//! The disk. No other module touches files.

pub mod descriptors;
mod disk;
#[cfg(any(test, feature = "simulation"))]
pub mod sim;

pub use disk::{Disk, DiskFile, SystemDisk, is_full};
