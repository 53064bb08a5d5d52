//! Limits the rate of background reads, so that they do not delay foreground I/O.

use std::io::{Error as IoError, Read, Result as IoResult};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The maximum size of one read.
pub(crate) const STEP: usize = 128 << 10;

/// Limits the rate of reading, and counts the bytes.
pub struct Pace<'a> {
    bytes_per_second: u64,
    begun: Instant,
    read: u64,
    stopped: &'a dyn Fn() -> bool,
}

impl<'a> Pace<'a> {
    /// Allows this many bytes per second. Reading fails once `is_cancelled` returns true.
    pub fn new(bytes_per_second: u64, stopped: &'a dyn Fn() -> bool) -> Self {
        Pace {
            bytes_per_second: bytes_per_second.max(1),
            begun: Instant::now(),
            read: 0,
            stopped,
        }
    }

    /// The number of bytes read so far.
    pub fn bytes(&self) -> u64 {
        self.read
    }

    /// Counts these bytes, and sleeps until the rate allows more.
    pub(crate) fn spend(&mut self, bytes: usize) -> IoResult<()> {
        if (self.stopped)() {
            return Err(IoError::other("the background read was stopped"));
        }
        self.read += bytes as u64;
        let due = Duration::from_secs_f64(self.read as f64 / self.bytes_per_second as f64);
        sleep(due.saturating_sub(self.begun.elapsed()));
        Ok(())
    }
}

/// A reader whose rate is limited.
pub(crate) struct Paced<'a, 'b, R> {
    pub(crate) input: R,
    pub(crate) pace: &'a mut Pace<'b>,
}

impl<R: Read> Read for Paced<'_, '_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> IoResult<usize> {
        let step = buffer.len().min(STEP);
        let read = self.input.read(&mut buffer[..step])?;
        self.pace.spend(read)?;
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_is_rate_limited_and_can_be_stopped() {
        let begun = Instant::now();
        let mut pace = Pace::new(1 << 20, &|| false);
        let mut paced = Paced {
            input: std::io::repeat(7).take(200_000),
            pace: &mut pace,
        };
        let mut all = Vec::new();
        paced.read_to_end(&mut all).unwrap();
        assert_eq!((all.len(), pace.bytes()), (200_000, 200_000));
        assert!(begun.elapsed() >= Duration::from_millis(190));

        let mut pace = Pace::new(1, &|| true);
        let mut paced = Paced {
            input: std::io::repeat(7),
            pace: &mut pace,
        };
        paced.read(&mut [0]).unwrap_err();
    }
}
