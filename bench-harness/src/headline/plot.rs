//! Draws the headline table as bar charts, one for each figure and number of replicas.

use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::results::{COLUMNS, Headline, LEFT_OUT, Row, number};
use crate::chart::{COLOURS, Drawn, GRID, MARK};

// The layout, in pixels.
const MARGIN: i32 = 20;
const NAMES: i32 = 200;
const PANEL: i32 = 190;
const WIDTH: i32 = NAMES + 4 * PANEL;
const BAR_MAX: f64 = 130.0;
const HEADER: i32 = 60;
const ROW: i32 = 26;
const NOTE: i32 = 18;

impl Headline {
    /// Returns the plot as SVG. Each chart has its own linear scale, which starts at 0.
    pub fn svg(&self) -> String {
        let mut svg = String::new();
        self.draw(&mut svg).expect("drawing into a string does not fail");
        svg
    }

    fn draw(&self, svg: &mut String) -> Drawn {
        let groups: Vec<&[Row]> = self.rows.chunk_by(|a, b| a.nodes == b.nodes).collect();
        let mut notes = self.conditions();
        if self.rows.iter().any(|row| COLUMNS.iter().any(|column| row.figure(column).is_none())) {
            notes.push("A figure is left out if no run passed its validity checks.".to_owned());
        }

        let height = HEADER
            + ROW * i32::try_from(self.rows.len())?
            + 2 * MARGIN * i32::try_from(groups.len())?
            + NOTE * i32::try_from(notes.len() + 1)?;
        let size = (WIDTH.unsigned_abs(), height.unsigned_abs());
        let root = SVGBackend::with_string(svg, size).into_drawing_area();
        root.fill(&WHITE)?;

        let style = |size: i32, weight: FontStyle, colour: &RGBColor| {
            let font = ("sans-serif", size, weight).into_font();
            font.color(colour).pos(Pos::new(HPos::Left, VPos::Center))
        };
        let bold = style(18, FontStyle::Bold, &BLACK);
        let plain = style(16, FontStyle::Normal, &BLACK);
        let faint = style(14, FontStyle::Normal, &MARK);

        let columns = || COLUMNS.iter().zip((0..).map(|index| NAMES + index * PANEL));
        for (column, x) in columns() {
            let better = if column.is_capacity { "more" } else { "less" };
            root.draw_text(column.name, &bold, (x, MARGIN + 4))?;
            let unit = format!("{}, {better} is better", column.unit);
            root.draw_text(&unit, &faint, (x, 2 * MARGIN + 4))?;
        }

        let mut y = HEADER;
        for rows in groups {
            root.draw(&PathElement::new([(MARGIN, y), (WIDTH - MARGIN, y)], GRID))?;
            y += MARGIN;
            let title = if rows[0].nodes == 1 { "One node" } else { "Three replicas" };
            root.draw_text(title, &bold, (MARGIN, y))?;
            for row in rows {
                y += ROW;
                root.draw_text(&row.name(), &plain, (MARGIN, y))?;
                for (column, x) in columns() {
                    let Some(value) = row.figure(column) else {
                        root.draw_text(LEFT_OUT, &faint, (x, y))?;
                        continue;
                    };
                    let largest =
                        rows.iter().filter_map(|other| other.figure(column)).fold(0.0, f64::max);
                    #[expect(clippy::cast_possible_truncation, reason = "it is at most BAR_MAX")]
                    let end = x + (value / largest * BAR_MAX).ceil() as i32;
                    let colour = COLOURS[row.product as usize].filled();
                    root.draw(&Rectangle::new([(x, y - 9), (end, y + 9)], colour))?;
                    root.draw_text(&number(value), &plain, (end + 6, y))?;
                }
            }
            y += MARGIN;
        }

        for note in notes {
            y += NOTE;
            root.draw_text(&note, &faint, (MARGIN, y))?;
        }
        Ok(root.present()?)
    }
}
