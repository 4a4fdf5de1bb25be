"""The web page: Jinja templates draw the API's response models, and htmx keeps them up to date.

Each page has a function that calls the API's queries, and a template. Each action has a function that returns its
form (`dialogs`). A browser keeps no connection open: it asks every second whether anything has changed (`app`).
"""
