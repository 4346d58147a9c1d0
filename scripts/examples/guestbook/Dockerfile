FROM python:3.13-slim
WORKDIR /app
COPY requirements.txt .
RUN pip install --no-cache-dir -r requirements.txt
USER nobody
CMD ["python", "app.py"]
# The code comes last, so that a change leaves all other steps in the cache.
COPY . .
