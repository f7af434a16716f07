//! A stream wrapper that lets a [`Tap`] observe or replace the result of each read and write.

pub mod activity;

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::{AsyncRead, AsyncWrite};

/// The result of polling a read or write: the number of bytes transferred.
pub type IoPoll = Poll<io::Result<usize>>;

#[derive(Clone, Copy)]
pub enum Direction {
    Read,
    Write,
}

pub trait Tap: Unpin {
    /// Receives the result of a read or write, and returns the result for the caller.
    fn intercept(
        &mut self,
        result: IoPoll,
        direction: Direction,
        context: &mut Context<'_>,
    ) -> IoPoll;
}

/// A stream `S` with a tap `T`.
pub struct Tapped<S, T>(pub S, pub T);

impl<S: AsyncRead + Unpin, T: Tap> AsyncRead for Tapped<S, T> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &mut [u8]) -> IoPoll {
        let result = Pin::new(&mut self.0).poll_read(context, bytes);
        self.1.intercept(result, Direction::Read, context)
    }
}

impl<S: AsyncWrite + Unpin, T: Tap> AsyncWrite for Tapped<S, T> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> IoPoll {
        let result = Pin::new(&mut self.0).poll_write(context, bytes);
        self.1.intercept(result, Direction::Write, context)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_close(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_close(context)
    }
}
