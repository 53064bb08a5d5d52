//! Validates the names of topics and channels in arguments and files.

use crate::nsqd::protocol::is_valid_name;

pub(crate) fn parse_topic_or_channel(text: &str) -> Result<String, String> {
    if is_valid_name(text.as_bytes()) {
        return Ok(text.into());
    }
    Err("a name has 1 to 64 letters, digits, '.', '_' or '-', and may end in #ephemeral".into())
}
