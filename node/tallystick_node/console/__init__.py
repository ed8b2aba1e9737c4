"""The console: a local web page that is a client of a cluster. `tallystick console` starts it.

- `server.py` runs NiceGUI behind `guard.py`. `layout.py` draws the frame and chooses the page, which gets a `View`.
- Stored text is data: it goes only into the text of elements and into values of rows, through `formats.py`. It never
  goes into HTML, Markdown, templates, `.props("...")`, classes, styles, scripts, or keys of rows and options.
"""
