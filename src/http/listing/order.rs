//! Lets a lookup begin at any of its connected nsqds, without building the response again.
//!
//! A consumer with fewer messages in flight than nsqds starts at the first nsqd of its lookup, and stays there while messages
//! keep coming. nsqlookupd varies the order, so such consumers spread out. The response is therefore made of five pieces:
//!
//! ```text
//! built: {"channels":[],"producers":[  A,B  ,  C,D  ,absent]}
//! sent:  {"channels":[],"producers":[  C,D  ,  A,B  ,absent]}
//! ```

use std::sync::Arc;

use crate::http::response_pool::BuiltBody;

/// The order of the connected nsqds in a lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::http) enum Order {
    /// The same bytes from every member, for people, scripts and watchers.
    Stable,
    /// It begins at a random nsqd, for NSQ's clients.
    Rotated,
}

/// Where the JSON of each connected nsqd begins in the body of a lookup. The last offset is where a further one would begin,
/// after a comma. Other listings have no offsets.
pub(in crate::http) type ProducerOffsets = Arc<[usize]>;

/// The body of a listing, in its stable order.
#[derive(Debug, Clone)]
pub(in crate::http) struct ListingBody {
    pub(in crate::http) bytes: BuiltBody,
    pub(in crate::http) offsets: ProducerOffsets,
}

impl ListingBody {
    pub(in crate::http) fn in_order(self, order: Order) -> BuiltBody {
        match (order, self.offsets.len()) {
            (Order::Rotated, offsets @ 3..) => {
                self.beginning_at(rand::random_range(0..offsets - 1))
            }
            _ => self.bytes,
        }
    }

    /// Moves the connected nsqds before this index behind the other connected ones.
    pub(super) fn beginning_at(self, index: usize) -> BuiltBody {
        let ([first, .., after_last], Some(&chosen), 1..) =
            (&*self.offsets, self.offsets.get(index), index)
        else {
            return self.bytes;
        };
        let (comma, end) = (chosen - 1, after_last - 1);
        let rest = end..self.bytes.length() as usize;
        self.bytes
            .rearranged([0..*first, chosen..end, comma..chosen, *first..comma, rest])
    }
}
