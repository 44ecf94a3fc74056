//! Clock and disk: the only module that asks the operating system for the time or touches files.

mod clock;
pub mod descriptors;
mod disk;
#[cfg(any(test, feature = "simulation"))]
pub mod sim;

pub use clock::{Clock, SystemClock, UnixMs};
pub use disk::{Disk, DiskFile, SystemDisk, is_full};
