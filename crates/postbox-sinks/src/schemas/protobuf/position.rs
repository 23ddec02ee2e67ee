//! A message's position in its file, which Confluent's wire format calls the message indexes. It precedes the data: a
//! count, then an index for each level of nesting.
//!
//! A `map<..>` field declares a hidden nested message. Confluent's Java client counts only the messages in the schema's text,
//! and a client that counts in the compiled descriptor also counts the hidden ones. `MessageIndexes` selects the method.

use crate::schemas::number::{put_zigzag, take_zigzag};
use crate::schemas::options::MessageIndexes;
use prost_reflect::prost_types::FileDescriptorProto;
use prost_reflect::{FileDescriptor, MessageDescriptor};

pub(super) struct Positions {
    pub(super) file: FileDescriptor,
    /// The uncompiled file, which tells a hidden message from one that the text declares with `option map_entry`. In `file`,
    /// both are map entries. `None` if the schema was registered as a compiled descriptor: all messages then count.
    pub(super) parsed: Option<Box<FileDescriptorProto>>,
}

impl Positions {
    pub(super) fn encode(&self, message: &MessageDescriptor, counting: MessageIndexes) -> Vec<u8> {
        let index_of = |message: MessageDescriptor| {
            let siblings = self.children(message.parent_message(), counting);
            siblings.iter().take_while(|sibling| **sibling != message).count()
        };
        let outwards = std::iter::successors(Some(message.clone()), MessageDescriptor::parent_message);
        let indexes = Vec::from_iter(outwards.map(index_of));

        // The wire format shortens the most common position, that of the file's first message.
        if indexes == [0] {
            return vec![0];
        }

        let mut out = Vec::new();
        put_zigzag(&mut out, indexes.len() as i64);
        for index in indexes.iter().rev() {
            put_zigzag(&mut out, *index as i64);
        }
        out
    }

    /// The message that the data names, and the rest of the data.
    pub(super) fn split<'a>(
        &self,
        mut data: &'a [u8],
        counting: MessageIndexes,
    ) -> Option<(MessageDescriptor, &'a [u8])> {
        let mut next = || usize::try_from(take_zigzag(&mut data)?).ok();
        let count = next()?;

        // A count of 0 is the short form of `[0]`. Hidden messages are always nested, so `counting` is irrelevant here.
        let outer_index = if count == 0 { 0 } else { next()? };
        let outer = self.file.messages().nth(outer_index)?;
        let message =
            (1..count).try_fold(outer, |outer, _| self.children(Some(outer), counting).into_iter().nth(next()?))?;
        // A map entry is never a payload's type, so such a position is invalid.
        (!message.is_map_entry()).then_some((message, data))
    }

    fn children(&self, parent: Option<MessageDescriptor>, counting: MessageIndexes) -> Vec<MessageDescriptor> {
        let Some(parent) = parent else { return self.file.messages().collect() };
        let counts =
            |child: &MessageDescriptor| counting == MessageIndexes::Descriptor || self.is_hidden(child) != Some(true);
        parent.child_messages().filter(counts).collect()
    }

    /// Returns `None` if `parsed` lacks the message or the mark. The caller then counts the message.
    fn is_hidden(&self, message: &MessageDescriptor) -> Option<bool> {
        // A descriptor's path alternates between the number of a field and an index.
        let mut indexes = message.path().iter().skip(1).step_by(2).map(|index| *index as usize);
        let outer = self.parsed.as_ref()?.message_type.get(indexes.next()?)?;
        let parsed = indexes.try_fold(outer, |outer, index| outer.nested_type.get(index))?;
        parsed.options.as_ref()?.map_entry
    }
}
