//! Finds the ends of messages in a body. Each message has a flag and a length of four bytes before it.

const PREFIX_BYTES: u8 = 5;

/// The position in a stream of messages.
#[derive(Debug, Default)]
pub(super) struct MessageCursor {
    /// Number of bytes of the current prefix that have passed.
    prefix_bytes: u8,
    /// Number of bytes of the current message that are left. Within the prefix: the length so far.
    left: u32,
}

impl MessageCursor {
    pub(super) fn is_between_messages(&self) -> bool {
        self.prefix_bytes == 0
    }

    /// Passes all of `data`.
    pub(super) fn pass(&mut self, mut data: &[u8]) {
        while !data.is_empty() {
            data = &data[self.pass_one(data)..];
        }
    }

    /// Passes `data` up to the next end of a message. Returns the number of passed bytes.
    pub(super) fn pass_one(&mut self, data: &[u8]) -> usize {
        let in_prefix = data.len().min(usize::from(PREFIX_BYTES - self.prefix_bytes));
        // The length shifts the flag out.
        self.left = data[..in_prefix].iter().fold(self.left, |length, byte| length << 8 | u32::from(*byte));
        self.prefix_bytes += in_prefix as u8;
        let in_message = (data.len() - in_prefix).min(self.left as usize);
        self.left -= in_message as u32;
        if (self.prefix_bytes, self.left) == (PREFIX_BYTES, 0) {
            self.prefix_bytes = 0;
        }
        in_prefix + in_message
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn ends_of_messages_are_found_however_frames_divide_them(
            lengths in prop::collection::vec(prop_oneof![0..3_u32, 0..600_u32], 1..6),
            frame_bytes in 1..40_usize,
        ) {
            let (mut body, mut ends) = (Vec::new(), Vec::new());
            for length in lengths {
                body.extend([&[1][..], &length.to_be_bytes(), &vec![7; length as usize]].concat());
                ends.push(body.len());
            }
            prop_assert_eq!(MessageCursor::default().pass_one(&body), ends[0]);
            let (mut cursor, mut passed) = (MessageCursor::default(), 0);
            for frame in body.chunks(frame_bytes) {
                cursor.pass(frame);
                passed += frame.len();
                prop_assert_eq!(cursor.is_between_messages(), ends.contains(&passed));
            }
        }
    }
}
