//! Reads the tables of data format 3.

use super::sled_engine::{Engine, guarded};
use super::{NUMBER_KEY, TABLE, read_sealed};
use crate::disk::write_gate::WriteGate;
use crate::encoding::{decode, from_version_1};
use crate::error::{Error, Result};

const HEAD_KEY: &[u8] = b"h";

/// A registry as it was stored.
pub(in crate::store) struct Rows3 {
    /// The registry's position in the log.
    pub(in crate::store) mark: Vec<u8>,
    pub(in crate::store) state_hash: u128,
    /// All rows, in the order of their keys.
    pub(in crate::store) rows: Vec<(Vec<u8>, Vec<u8>)>,
}

/// Reads the tables in the gate's data path; `None` if nothing was ever applied.
pub(in crate::store) fn read(gate: &WriteGate) -> Result<Option<Rows3>> {
    let data_path = gate.data_path();
    let engine = Engine::open(gate)?;
    guarded(data_path, || {
        let Some(number) = read_sealed(data_path, &engine.table(TABLE)?, NUMBER_KEY)? else {
            return Ok(None);
        };
        let number = from_version_1("a table's number", number)?;
        let number: u64 = decode("a table's number", &number)?;
        let table = engine.table(&format!("{TABLE}-{number}"))?;
        let head = read_sealed(data_path, &table, HEAD_KEY)?
            .ok_or_else(|| Error::corrupt(data_path, "the registry has no head row"))?;
        let head = from_version_1("the registry's head", head)?;
        let (mark, state_hash) = decode("the registry's head", &head)?;
        let rows = table
            .range(b"", None)
            .filter(|pair| !matches!(pair, Ok((key, _)) if key == HEAD_KEY));
        Ok(Some(Rows3 {
            mark,
            state_hash,
            rows: rows.collect::<Result<_>>()?,
        }))
    })
}
