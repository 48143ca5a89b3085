//! Selects the examples that tests run from a page of the manual.

use pulldown_cmark::{CodeBlockKind, Event, Parser, Tag};

/// Returns the only code block with `label` among the words after its opening fence, such as its language.
pub fn find_block(page: &str, label: &str) -> String {
    let mut blocks = Vec::new();
    let mut events = Parser::new(page);
    while let Some(event) = events.next() {
        if let Event::Start(Tag::CodeBlock(CodeBlockKind::Fenced(labels))) = event
            && labels.split(' ').any(|word| word == label)
        {
            let mut block = String::new();
            while let Some(Event::Text(text)) = events.next() {
                block += &text;
            }
            blocks.push(block);
        }
    }

    assert_eq!(blocks.len(), 1, "the page must have one block with the label {label}");
    blocks.remove(0)
}

/// Returns the commands in that block, without their prompts.
pub fn find_commands(page: &str, label: &str) -> Vec<String> {
    let block = find_block(page, label);
    let commands: Vec<_> = block.lines().filter_map(|line| line.strip_prefix("$ ")).map(str::to_owned).collect();
    assert!(!commands.is_empty(), "the block with the label {label} has no command");
    commands
}
