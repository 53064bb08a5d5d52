//! Reads the tables of data format 3.

use crate::checkpoint::sled_engine::{Engine, catch_corruption};
use crate::checkpoint::{LEGACY_TABLE_NUMBER_KEY, TABLE_NAME, read_sealed};
use crate::encoding::decode;
use crate::error::{Error, Result};
use crate::fs::write_gate::WriteGate;
use crate::legacy::encoding::from_version_1;

const HEAD_KEY: &[u8] = b"h";

/// A registry as it was stored.
pub(super) struct LegacyTable {
    /// The registry's position in the log.
    pub(super) applied_state: Vec<u8>,
    pub(super) state_hash: u128,
    /// All rows, in the order of their keys.
    pub(super) rows: Vec<(Vec<u8>, Vec<u8>)>,
}

/// Reads the tables in the gate's data path; `None` if nothing was ever applied.
pub(super) fn read(gate: &WriteGate) -> Result<Option<LegacyTable>> {
    let data_path = gate.data_path();
    let engine = Engine::open(gate)?;
    catch_corruption(data_path, || {
        let Some(number) = read_sealed(
            data_path,
            &engine.table(TABLE_NAME)?,
            LEGACY_TABLE_NUMBER_KEY,
        )?
        else {
            return Ok(None);
        };
        let number = from_version_1("a table's number", number)?;
        let number: u64 = decode("a table's number", &number)?;
        let table = engine.table(&format!("{TABLE_NAME}-{number}"))?;
        let head = read_sealed(data_path, &table, HEAD_KEY)?
            .ok_or_else(|| Error::corrupt(data_path, "the registry has no head row"))?;
        let head = from_version_1("the registry's head", head)?;
        let (applied_state, state_hash) = decode("the registry's head", &head)?;
        let rows = table
            .range(b"", None)
            .filter(|pair| !matches!(pair, Ok((key, _)) if key == HEAD_KEY));
        Ok(Some(LegacyTable {
            applied_state,
            state_hash,
            rows: rows.collect::<Result<_>>()?,
        }))
    })
}
