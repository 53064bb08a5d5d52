//! Generates certificates and tokens, and writes the files that only their owner may read.

pub(crate) mod authority;
pub(crate) mod private_files;
pub(crate) mod token;
