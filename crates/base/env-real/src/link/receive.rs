//! One receive on a link, and the frames that it completes. Reactors and link threads both read with it.

use crate::cutter::Cutter;
use crate::socket::ReadHalf;
use cairn_wire::LinkError;
use cairn_wire::frame::Frame;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, ReadBuf};

/// Breaks if the bytes that were read behind the frame are no frames.
pub(super) type Taken = Result<ControlFlow<()>, LinkError>;

/// Receives once, and gives each whole frame to `take`. Returns the number of bytes, or why the link has ended.
///
/// Nothing stays in `scratch` between two calls.
pub(super) fn poll_frames(
    cx: &mut Context<'_>,
    read: &mut ReadHalf,
    cutter: &mut Cutter,
    scratch: &mut [u8],
    mut take: impl FnMut(Frame) -> Taken,
) -> Poll<Result<usize, LinkError>> {
    if let Some(rest) = cutter.direct() {
        let count = ready!(poll_bytes(cx, read, rest))?;
        cutter.direct_filled(count).map(take).transpose()?;
        return Poll::Ready(Ok(count));
    }
    let max = cutter.scratch_max().min(scratch.len());
    let held = cutter.restore(scratch);
    let Poll::Ready(count) = poll_bytes(cx, read, &mut scratch[held..max])? else {
        cutter.keep(&scratch[..held]);
        return Poll::Pending;
    };
    Poll::Ready(cut(cutter, &scratch[..held + count], &mut take).map(|()| count))
}

/// Gives each frame that `bytes` complete to `take`.
pub(super) fn cut(
    cutter: &mut Cutter,
    mut bytes: &[u8],
    mut take: impl FnMut(Frame) -> Taken,
) -> Result<(), LinkError> {
    while let Some(frame) = cutter.next(&mut bytes).map_err(|error| error.to_string())? {
        if take(frame)?.is_break() {
            break;
        }
    }
    Ok(())
}

fn poll_bytes(cx: &mut Context<'_>, read: &mut ReadHalf, buffer: &mut [u8]) -> Poll<Result<usize, LinkError>> {
    let mut buffer = ReadBuf::new(buffer);
    ready!(Pin::new(read).poll_read(cx, &mut buffer)).map_err(|error| format!("receive: {error}"))?;
    Poll::Ready(match buffer.filled().len() {
        0 => Err("the peer closed the link".into()),
        count => Ok(count),
    })
}
