//! Recognizes a port for clients where the port for peers is meant. PURE.

/// The ports on which a member serves nsqds and HTTP.
pub(crate) struct ClientPorts {
    pub(crate) tcp: Option<u16>,
    pub(crate) http: Option<u16>,
    pub(crate) https: Option<u16>,
}

impl ClientPorts {
    /// The ports of nsqlookupd, and of a member without flags.
    pub(crate) const DEFAULT: ClientPorts = ClientPorts {
        tcp: Some(4160),
        http: Some(4161),
        https: None,
    };

    /// The flag that has this port; `None` if it is no port for clients.
    pub(crate) fn flag_of(&self, port: u16) -> Option<&'static str> {
        [
            ("--tcp-address", self.tcp),
            ("--http-address", self.http),
            ("--https-address", self.https),
        ]
        .into_iter()
        .find_map(|(flag, own)| (own == Some(port)).then_some(flag))
    }
}
