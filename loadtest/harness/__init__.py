"""What the Python suites share: processes, real engines and their installation, deployments and traffic."""
