//! Passes the HTTP address that a member announces to the other members, so that commands can find every member. PURE.
//!
//! The address travels among the values that members report without comparing them.

use raftlookupd_raft::health::ReportedValue;

/// The key has the ID, because a member shares its name with its replacement. Members of other versions recognize this text.
fn key(id: u64) -> String {
    format!("HTTP address of member {id}")
}

/// What the member with this ID reports.
pub(crate) fn http_address_value(id: u64, address: &str) -> ReportedValue {
    ReportedValue {
        key: key(id),
        value: address.into(),
    }
}

/// The address that the member with this ID has last reported.
pub(crate) fn find_http_address(
    members: &[(String, Vec<ReportedValue>)],
    id: u64,
) -> Option<String> {
    let key = key(id);
    let mut values = members.iter().flat_map(|(_, values)| values);
    Some(values.find(|reported| reported.key == key)?.value.clone())
}
