//! Parses `--nsqd-ack`.

use std::str::FromStr;

/// When an nsqd gets `OK` for a REGISTER or UNREGISTER.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NsqdAck {
    /// Once a majority of the members has the change on disk.
    Commit,
    /// At once. HTTP requests at this member wait for the commit instead.
    Receipt,
}

impl FromStr for NsqdAck {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "commit" => Ok(NsqdAck::Commit),
            "receipt" => Ok(NsqdAck::Receipt),
            _ => Err("must be commit or receipt"),
        }
    }
}
