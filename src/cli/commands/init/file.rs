//! Names the files that `init` writes. Later versions must find them, and `install.sh` and the manual repeat the names.

// For the operator.
pub(super) const CA_KEY: &str = "ca.key";
pub(super) const ADMIN_TOKEN: &str = "admin.token";
pub(super) const NSQADMIN_TOKEN: &str = "nsqadmin.token";
pub(super) const VARIABLES: &str = "admin.env";
pub(super) const GITIGNORE: &str = ".gitignore";

// For the operator, and for each member.
pub(super) const CA: &str = "ca.crt";

// For each member.
pub(super) const CONFIG: &str = "raftlookupd.toml";
pub(super) const CERTIFICATE: &str = "member.crt";
pub(super) const KEY: &str = "member.key";
pub(super) const SECRET: &str = "cluster.secret";
pub(super) const AUTH: &str = "auth.toml";
pub(super) const INSTALLER: &str = "install.sh";

/// The files that lie beside the members' directories, and whose names no member can have.
pub(super) const TOP_LEVEL: [&str; 5] = [CA_KEY, ADMIN_TOKEN, NSQADMIN_TOKEN, VARIABLES, CA];
