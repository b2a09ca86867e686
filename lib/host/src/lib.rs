//! The wall clock, text files and atomic file replacement. `clusterctl` uses them on macOS too, so
//! whatever only Linux has belongs in `dray-linux`.

#![forbid(unsafe_code)]

pub mod clock;
pub mod file;
pub mod text;
