//! Adds addresses to the list of lookupds of a running nsqd, and withdraws them unless the nsqd connects there.
//!
//! An address that an nsqd cannot reach delays each of its commands by a second, so none may stay behind.

use super::NsqdError;

/// The requests about an nsqd's list of lookupds.
pub(crate) trait LookupdRequests: Sync {
    /// The nsqd's lookupds, as `host:port`.
    fn lookupds(&self) -> impl Future<Output = Result<Vec<String>, NsqdError>> + Send;

    /// Replaces the list. The change lasts until the nsqd restarts.
    fn set_lookupds(&self, list: &[String]) -> impl Future<Output = Result<(), NsqdError>> + Send;
}

/// Why an nsqd has not got new lookupds.
#[derive(Debug)]
pub(crate) enum AdditionError<T> {
    /// The list was not changed.
    NotSent(NsqdError),
    /// The nsqd has not connected, with the result of the wait, and that of the withdrawal.
    NotConnected(T, Result<(), NsqdError>),
}

/// Appends those of the addresses that the list lacks, and then awaits `connected`. Returns the new list.
pub(crate) async fn add_lookupds<T>(
    nsqd: &impl LookupdRequests,
    addresses: &[String],
    connected: impl Future<Output = Result<(), T>>,
) -> Result<Vec<String>, AdditionError<T>> {
    let mut list = nsqd.lookupds().await.map_err(AdditionError::NotSent)?;
    let mut added = addresses.to_vec();
    added.retain(|address| !list.contains(address));
    if !added.is_empty() {
        list.extend_from_slice(&added);
        match nsqd.set_lookupds(&list).await {
            // A request without a response may have arrived.
            Ok(()) | Err(NsqdError::ResponseLost { .. }) => {}
            Err(error) => return Err(AdditionError::NotSent(error)),
        }
    }
    match connected.await {
        Ok(()) => Ok(list),
        Err(cause) => Err(AdditionError::NotConnected(
            cause,
            remove_lookupds(nsqd, &added).await,
        )),
    }
}

/// Reads the list again, because somebody else may have changed it meanwhile.
pub(crate) async fn remove_lookupds(
    nsqd: &impl LookupdRequests,
    addresses: &[String],
) -> Result<(), NsqdError> {
    let mut list = nsqd.lookupds().await?;
    let len = list.len();
    list.retain(|entry| !addresses.contains(entry));
    if list.len() < len {
        nsqd.set_lookupds(&list).await?;
    }
    Ok(())
}

/// Undoes [`remove_lookupds`], and likewise keeps the changes of others.
pub(crate) async fn restore_lookupds(
    nsqd: &impl LookupdRequests,
    addresses: &[String],
) -> Result<(), NsqdError> {
    let mut list = nsqd.lookupds().await?;
    list.retain(|entry| !addresses.contains(entry));
    list.extend_from_slice(addresses);
    nsqd.set_lookupds(&list).await
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    struct Nsqd(Mutex<Vec<String>>);

    impl LookupdRequests for Nsqd {
        async fn lookupds(&self) -> Result<Vec<String>, NsqdError> {
            Ok(self.0.lock().clone())
        }

        async fn set_lookupds(&self, list: &[String]) -> Result<(), NsqdError> {
            *self.0.lock() = list.to_vec();
            let reason = "no response".into();
            Err(NsqdError::ResponseLost { port: 1, reason })
        }
    }

    #[tokio::test]
    async fn only_what_was_added_is_withdrawn_although_its_response_was_lost() {
        let nsqd = Nsqd(Mutex::new(vec!["own".into()]));
        let connected = async {
            assert_eq!(*nsqd.0.lock(), ["own", "new"]);
            nsqd.0.lock().push("other".into());
            Err(())
        };
        let result = add_lookupds(&nsqd, &["own".into(), "new".into()], connected).await;
        assert!(matches!(result, Err(AdditionError::NotConnected(..))));
        assert_eq!(*nsqd.0.lock(), ["own", "other"]);
    }
}
