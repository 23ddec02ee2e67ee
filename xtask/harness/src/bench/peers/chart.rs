//! Draws panels of horizontal bars as SVG. Each panel has its own linear scale, which starts at zero.

const COLUMNS: usize = 2;
const MARGIN: usize = 16;
const PANEL_WIDTH: usize = 430;
/// Leaves room for a title and four bars. All sizes are in pixels.
const PANEL_HEIGHT: usize = 136;
const ROW_HEIGHT: usize = 24;
const NAME_WIDTH: usize = 142;
const BAR_WIDTH_MAX: f64 = 210.0;

pub(super) struct Panel {
    pub(super) title: String,
    pub(super) bars: Vec<Bar>,
}

pub(super) struct Bar {
    pub(super) name: &'static str,
    pub(super) value: f64,
    pub(super) label: String,
    pub(super) is_highlighted: bool,
}

/// The background is white, so that the chart is also readable on a dark page. The texts must contain no markup.
pub(super) fn svg(panels: &[Panel]) -> String {
    let width = COLUMNS * PANEL_WIDTH + MARGIN;
    let height = panels.len().div_ceil(COLUMNS) * PANEL_HEIGHT + MARGIN;
    let mut lines = vec![
        format!(
            r##"<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="13" fill="#1f2328">"##
        ),
        r##"<rect width="100%" height="100%" fill="#ffffff"/>"##.into(),
    ];

    for (n, panel) in panels.iter().enumerate() {
        let x = MARGIN + n % COLUMNS * PANEL_WIDTH;
        let y = MARGIN + n / COLUMNS * PANEL_HEIGHT;
        lines.push(format!(r#"<g transform="translate({x} {y})">"#));
        lines.push(format!(r#"<text y="12" font-weight="bold">{}</text>"#, panel.title));

        // The positive start value prevents a division by zero if all values are 0.
        let largest = panel.bars.iter().map(|bar| bar.value).fold(f64::MIN_POSITIVE, f64::max);
        lines.extend((1..).zip(&panel.bars).map(|(row, bar)| draw(bar, row * ROW_HEIGHT, largest)));
        lines.push("</g>".into());
    }

    lines.join("\n") + "\n</svg>\n"
}

fn draw(Bar { name, value, label, is_highlighted }: &Bar, top: usize, largest: f64) -> String {
    let length = ((value / largest * BAR_WIDTH_MAX).round() as usize).max(1);
    let color = if *is_highlighted { "#0969da" } else { "#8c959f" };
    let baseline = top + 13;
    let label_x = NAME_WIDTH + length + 6;

    format!(
        r#"<text y="{baseline}">{name}</text><rect x="{NAME_WIDTH}" y="{top}" width="{length}" height="17" fill="{color}"/><text x="{label_x}" y="{baseline}">{label}</text>"#
    )
}
