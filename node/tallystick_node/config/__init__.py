"""Configuration of a node, from command-line flags, environment variables and a TOML file.

    values <- parsers <- settings <- variable_checks <- loading

The package imports only the standard library.
"""
