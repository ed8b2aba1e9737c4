"""The backend of the chat example, with a second page that uses the Vercel AI SDK."""

from pathlib import Path

from fastapi import Request, responses, staticfiles

from examples.chat.app import PAGE, app, policy, user_of

HEAD = PAGE.partition("<div")[0]  # Both pages have the same style.
app.mount("/dist", staticfiles.StaticFiles(directory=Path(__file__).with_name("dist"), check_dir=False))


@app.get("/ai-sdk")
async def page(request: Request):
    if not (user := user_of(request)):
        return responses.PlainTextResponse("Please log in.", 401)
    body = f'<main data-prefix="{policy.prefix_of(user)}"></main><script type="module" src="dist/page.js"></script>'
    return responses.HTMLResponse(HEAD + body)
