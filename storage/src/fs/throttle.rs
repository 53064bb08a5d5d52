//! Limits the rate of background reads, so that they do not delay foreground I/O.

use std::io::{Error as IoError, Read, Result as IoResult};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The maximum size of one read.
pub(crate) const MAX_READ_BYTES: usize = 128 << 10;

/// Limits the rate of reading, and counts the bytes.
pub struct Throttle<'a> {
    bytes_per_second: u64,
    started_at: Instant,
    bytes_read: u64,
    is_cancelled: &'a dyn Fn() -> bool,
}

impl<'a> Throttle<'a> {
    /// Allows this many bytes per second. Reading fails once `is_cancelled` returns true.
    pub fn new(bytes_per_second: u64, is_cancelled: &'a dyn Fn() -> bool) -> Self {
        Throttle {
            bytes_per_second: bytes_per_second.max(1),
            started_at: Instant::now(),
            bytes_read: 0,
            is_cancelled,
        }
    }

    /// The number of bytes read so far.
    pub fn bytes_read(&self) -> u64 {
        self.bytes_read
    }

    /// Counts these bytes, and sleeps until the rate allows more.
    pub(crate) fn consume(&mut self, bytes: usize) -> IoResult<()> {
        if (self.is_cancelled)() {
            return Err(IoError::other("the background read was stopped"));
        }
        self.bytes_read += bytes as u64;
        let due = Duration::from_secs_f64(self.bytes_read as f64 / self.bytes_per_second as f64);
        sleep(due.saturating_sub(self.started_at.elapsed()));
        Ok(())
    }
}

/// A reader whose rate is limited.
pub(crate) struct ThrottledReader<'a, 'b, R> {
    pub(crate) input: R,
    pub(crate) throttle: &'a mut Throttle<'b>,
}

impl<R: Read> Read for ThrottledReader<'_, '_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> IoResult<usize> {
        let step = buffer.len().min(MAX_READ_BYTES);
        let read = self.input.read(&mut buffer[..step])?;
        self.throttle.consume(read)?;
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_is_rate_limited_and_can_be_stopped() {
        let started_at = Instant::now();
        let mut throttle = Throttle::new(1 << 20, &|| false);
        let mut reader = ThrottledReader {
            input: std::io::repeat(7).take(200_000),
            throttle: &mut throttle,
        };
        let mut all = Vec::new();
        reader.read_to_end(&mut all).unwrap();
        assert_eq!((all.len(), throttle.bytes_read()), (200_000, 200_000));
        assert!(started_at.elapsed() >= Duration::from_millis(190));

        let mut throttle = Throttle::new(1, &|| true);
        let mut reader = ThrottledReader {
            input: std::io::repeat(7),
            throttle: &mut throttle,
        };
        reader.read(&mut [0]).unwrap_err();
    }
}
